"""Runs in a program that has `share=True`: starts the node process, and attaches to it."""
