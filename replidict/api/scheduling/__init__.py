"""Schedules: their due times, their records, and the transaction that puts a job.

A schedule's *record* is a key that stores its definition and its last due time. It also includes the next due
time, so the command and the status page never evaluate a cron expression.
"""
