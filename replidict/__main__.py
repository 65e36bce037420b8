"""Runs the `replidict` command for `python -m replidict`."""

from replidict.cli.main import main

if __name__ == "__main__":
    main()
