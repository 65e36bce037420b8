"""Code for a process that uses another process's node, either with its own copy of the dict or by single requests
(`rpc`)."""
