"""Opens and closes a node, with its directory, address and threads."""
