from datetime import tzinfo
from typing import Any

chord: Any
current_app: Any
current_task: Any
version_info: tuple[int, int, int, str, str]
signals: Any

class Celery:
    main: str | None
    conf: Any
    timezone: tzinfo
    def __init__(self, main: str, **settings: Any) -> None: ...
    def connection_for_write(self) -> Any: ...
