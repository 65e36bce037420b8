"""Measures what replidict costs, compared with other systems in the same run: `python -m benchmarks --list`.

docs/reference/benchmarks.md describes the method, and how to publish new figures.
"""
