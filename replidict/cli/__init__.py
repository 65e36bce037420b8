"""The `replidict` command."""
