"""Schedules: their due times, their records, and the transaction that puts a job."""
