"""Threads, forks, logging and the GIL: what every process needs from Python and the operating system."""
