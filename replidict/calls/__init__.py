"""Turns API calls into commands and queries: checks arguments, and encodes keys and values, in the caller's thread."""
