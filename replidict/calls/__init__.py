"""From a call to a command: checks arguments, and encodes keys and values. Runs in the caller's thread."""
