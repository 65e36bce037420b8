from datetime import tzinfo
from typing import Any

class Celery:
    main: str | None
    conf: Any
    timezone: tzinfo
    def connection_for_write(self) -> Any: ...
