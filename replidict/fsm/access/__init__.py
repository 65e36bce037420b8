"""Access tokens in the replicated state: what each one may touch, and how the state machine enforces that."""
