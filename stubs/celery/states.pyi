SUCCESS: str
FAILURE: str
READY_STATES: frozenset[str]
EXCEPTION_STATES: frozenset[str]
PROPAGATE_STATES: frozenset[str]
