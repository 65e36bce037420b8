SUCCESS: str
FAILURE: str
REJECTED: str
READY_STATES: frozenset[str]
EXCEPTION_STATES: frozenset[str]
PROPAGATE_STATES: frozenset[str]
