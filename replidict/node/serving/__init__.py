"""Serves a node's clients: answers their requests, and feeds their copies."""
