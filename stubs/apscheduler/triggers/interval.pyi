from datetime import datetime, timedelta

from apscheduler.triggers.base import BaseTrigger

class IntervalTrigger(BaseTrigger):
    start_date: datetime
    interval: timedelta
