"""Serves a node's clients: answers their requests, and keeps their copies of the dict up to date."""
