"""What a node sends to attached and connected processes: the log, or only the effects that concern them."""
