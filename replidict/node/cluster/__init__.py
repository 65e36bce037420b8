"""How a node finds, creates or joins its cluster over the network."""
