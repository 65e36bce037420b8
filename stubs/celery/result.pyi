from typing import Any

class ResultSet:
    id: str
    results: list[Any]

class GroupResult(ResultSet): ...
