"""The tables that hold the state machine's rows: the state table, its journal, and its large values."""
