"""Access tokens in the replicated state: what each one may read and write, and how the state machine enforces that."""
