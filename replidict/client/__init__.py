"""Uses the node of another process: with a copy of the dict and a link, or with single requests (`rpc`)."""
