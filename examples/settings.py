"""Settings that all machines share. They change rarely, and reading them is as fast as reading a dict.

A plain read uses this node's own copy, so a service has its settings even if the network fails. Use `max_staleness` for
the few settings that must not be old, a transaction where several people edit, and a watch for code that must run
when a setting changes.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/settings.py`

from examples.local import Dict, three_nodes
from replidict import ReadTimeout, Transaction, Watch

DEFAULTS = {"log_level": "INFO", "max_upload_mb": 20, "maintenance": False}


def setting(d: Dict, name: str) -> Any:
    """Read a setting from this node's copy. That is fast, and works while the cluster is cut off, but the value may be
    slightly out of date."""
    return d.get(name, DEFAULTS[name])


def in_maintenance(d: Dict) -> bool:
    """Read a setting that must be at most a second old. If that is not possible, assume the worst."""
    try:
        return bool(d.get("maintenance", False, max_staleness=1.0))
    except ReadTimeout:
        return True


def edit(d: Dict, name: str, old: Any, new: Any) -> bool:
    """Change a setting, unless someone else has changed it since `old` was shown to the user."""

    def change(t: Transaction[Any, Any]) -> bool:
        if t.get(name, DEFAULTS[name]) != old:
            return False
        t[name] = new
        return True

    return d.transact(change)


def reload_on_change(d: Dict, apply: Callable[[str, Any], object]) -> Watch[Any, Any]:
    """Apply each setting now and whenever it changes, in a thread that ends when the watch or the dict is closed."""
    watch = d.watch(snapshot=True, resync=True)

    def follow() -> None:
        for change in watch:
            # A snapshot has all keys, so settings that are missing in it have their defaults.
            settings = dict(DEFAULTS) if change.kind == "snapshot" else {}
            for event in change.events:
                if event.key in DEFAULTS:  # the dict may have other keys
                    settings[event.key] = event.value if event.kind == "set" else DEFAULTS[event.key]
            for name, value in settings.items():
                apply(name, value)

    Thread(target=follow, daemon=True).start()
    return watch


def main() -> None:
    with three_nodes() as (one, two, three):
        for name, value in DEFAULTS.items():
            one.add(name, value)  # only the first node to start writes them, so nobody's changes are overwritten
        two.update(log_level="DEBUG", max_upload_mb=50)  # changes both at once, on every node
        three.barrier()  # for this demo: wait until this node's copy has everything written so far
        print("on the third node:", {name: setting(three, name) for name in DEFAULTS})
        print("first editor, 50 to 80:", edit(one, "max_upload_mb", 50, 80))
        print("second editor, 50 to 10:", edit(three, "max_upload_mb", 50, 10), "- reload the page")
        applied: SimpleQueue[tuple[str, Any]] = SimpleQueue()
        with reload_on_change(three, lambda name, value: applied.put((name, value))):
            print("applied at the start:", dict(applied.get(timeout=30) for _ in DEFAULTS))
            one["log_level"] = "WARNING"
            print("applied when it was changed:", applied.get(timeout=30))
        print("in maintenance:", in_maintenance(two))


if __name__ == "__main__":
    main()
