"""Clusters that use `discover`: how new nodes create or join one, and how its leader chooses the voters."""
