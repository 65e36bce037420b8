"""A cluster with `discover=` outlives all its machines (see `replacement`)."""

from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespaces

pytestmark = pytest.mark.slow


def test_a_standby_replaces_a_lost_machine(tmp_path: Path) -> None:
    """Under load, the leader's machine is destroyed. A standby gets its vote, and no acknowledged write is lost."""
    run_in_namespaces("tests.chaos.replacement", tmp_path, "leader")


@pytest.mark.exhaustive
def test_every_machine_is_destroyed_and_replaced(tmp_path: Path) -> None:
    """Five machines start with the same arguments. Under load, each is destroyed with its disk and its address, and
    replaced. No acknowledged write is lost, and nobody runs a command. After the loss of a voter, the cluster survives
    the loss of another within `replace_after` plus ten seconds."""
    run_in_namespaces("tests.chaos.replacement", tmp_path, "all")
