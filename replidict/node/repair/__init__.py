"""How a damaged member sets its files aside, and joins its cluster again as a new node."""
