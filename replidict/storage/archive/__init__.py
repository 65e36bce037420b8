"""Archives: snapshots and the log between them, from which any earlier state of a dict can be rebuilt."""
