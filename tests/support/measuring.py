"""The pytest plugin of `make coverage`, for the processes that tests start.

A node process of `share=True` runs without `site`, so coverage.py can't start in it by itself. The plugin therefore has
it run this file first, as a script. A node process is not measured if a child of the test has started it.
"""

import os
import runpy
import sys


def pytest_collection_finish() -> None:
    """Prepare a process that is about to run tests."""
    import coverage

    from replidict.node.sharing import attached_runner

    # The default core runs faster, but first tokenizes each module, which costs each child seconds.
    os.environ["COVERAGE_CORE"] = "ctrace"
    node_command = attached_runner.node_command

    def measured_node_command() -> list[str] | None:
        match node_command():
            case [interpreter, "-PS", script]:
                return [interpreter, "-PS", __file__, os.path.dirname(coverage.__path__[0]), script]
            case other:
                return other

    attached_runner.node_command = measured_node_command


def run_measured(packages: str, script: str) -> None:
    """Start coverage.py, which is installed in the folder `packages`, and run the script of a node process."""
    sys.path.append(packages)
    import coverage

    coverage.process_startup()
    sys.path.remove(packages)
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    run_measured(sys.argv.pop(1), sys.argv.pop(1))
