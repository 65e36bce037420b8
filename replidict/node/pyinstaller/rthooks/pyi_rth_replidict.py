"""Runs before the program's own code. If `share=True` has started this executable, runs the node instead."""

import sys

if sys.argv[1:2] == ["--replidict-node"] and len(sys.argv) == 4:
    from replidict.node.sharing.__main__ import main_in_bundle

    main_in_bundle()

sys._replidict_node_option = "--replidict-node"  # type: ignore[attr-defined]  # `launcher.node_command` reads it
