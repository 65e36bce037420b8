"""Chaos tests: run a cluster of real processes under load and faults, then check the results. See `__main__`."""
