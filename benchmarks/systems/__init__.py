"""The systems that are measured and compared. Each has an adapter with the interface of `store.py`."""
