"""How keys and values are encoded, and which of them are equal."""
