"""The messages that nodes exchange with each other, with clients, and with the processes that share a node."""
