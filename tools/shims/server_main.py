"""Installed as `replidict/server/__main__.py`, which a running program of 0.4.0 to 0.8.0 starts after an upgrade."""

import os
import runpy
import sys

del sys.path[0]  # this file's folder
runpy.run_path(os.path.join(os.path.dirname(os.path.dirname(__file__)), "node", "sharing"), run_name="__main__")
