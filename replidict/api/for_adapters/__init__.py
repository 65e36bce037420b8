"""Internal features of a dict that the adapters in `replidict.contrib` need."""
