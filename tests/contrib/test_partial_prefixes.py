"""Adapters take a prefix that ends in a letter or digit, although `sub` refuses it."""

import pytest
from apscheduler.schedulers.background import BackgroundScheduler

from replidict.contrib.apscheduler import ReplidictJobStore

pytestmark = pytest.mark.slow


def test_a_job_store_lists_its_jobs(replidict_dict):
    """Their keys have no separator after the prefix."""
    scheduler = BackgroundScheduler(
        timezone="UTC", jobstores={"default": ReplidictJobStore(replidict_dict, prefix="cron")}
    )
    scheduler.start(paused=True)
    try:
        scheduler.add_job("os:getpid", "interval", hours=1, id="report")
        assert "cronreport" in replidict_dict and [job.id for job in scheduler.get_jobs()] == ["report"]
    finally:
        scheduler.shutdown()
