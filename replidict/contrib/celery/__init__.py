"""Celery's broker, result backend and beat scheduler. The first two need no import, only a `replidict:` URL."""

from replidict.contrib.celery.beat import Scheduler

__all__ = ["Scheduler"]
