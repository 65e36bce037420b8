from collections.abc import Iterable
from typing import Any

def _get_active_apps() -> Iterable[Any]: ...
