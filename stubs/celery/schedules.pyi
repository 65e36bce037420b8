class BaseSchedule: ...
class solar(BaseSchedule): ...

class crontab(BaseSchedule):
    minute: set[int]
    hour: set[int]
    day_of_month: set[int]
    month_of_year: set[int]
    day_of_week: set[int]
