"""How a node finds, founds or joins its cluster over the network."""
