"""What all other folders use: child processes, and loops that time calls."""
