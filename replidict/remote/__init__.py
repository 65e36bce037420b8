"""Runs in a program that uses another process's node: its copy of the dict, and its link to that node."""
