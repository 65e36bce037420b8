"""Schedules: their due times, their records, and the transaction that puts a job.

The record includes the next due time, so the command and the status page never evaluate a cron expression.
"""
