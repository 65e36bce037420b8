"""Measures what replidict costs, compared with other systems in the same run: `python -m benchmarks --list`.

README.md in this folder says where things are, and docs/reference/benchmarks.md describes the method.
"""
