"""What a cluster that uses `discover` decides for itself: how it is founded, and which members vote."""
