"""`--partial`: commands that grant, delete or evict by a prefix that ends in a letter or digit."""

import pytest

from tests.support.clusters import cluster
from tests.support.command import run, stdout_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "line",
    [
        "delete --prefix tenant/9",
        "revert n0 --at 1 --prefix tenant/9",
        "quota set tenant/9 1MB --evict",
        "token create new --read tenant/9",
        "token update app --write tenant/9",
    ],
)
def test_a_prefix_without_a_separator_needs_partial(tmp_path, monkeypatch, line):
    """Without the flag, the command changes nothing, and names both ways out."""
    monkeypatch.chdir(tmp_path)
    with cluster(tmp_path, 1) as [node]:
        node["tenant/9/plan"] = "free"
        node["tenant/99/plan"] = "pro"
        node.create_token("app", read="flags/")

        def state():
            return node.snapshot(), node.quotas(), node.tokens()

        before = state()
        refused = run(node, *line.split())
        assert refused.exit_code == 2 and "'tenant/9/'" in refused.stderr and "is --partial" in refused.stderr
        assert state() == before
        stdout_of(node, *line.split(), "--partial")
        assert state() != before


@pytest.mark.parametrize("line", ["revert n0 --at 1 --prefix", "token create new --read", "token update app --write"])
def test_a_prefix_with_a_star_needs_partial(tmp_path, monkeypatch, line):
    """It is no pattern, so the command would revert or grant nothing."""
    monkeypatch.chdir(tmp_path)
    with cluster(tmp_path, 1) as [node]:
        node["tenant/9/plan"] = "free"
        node.create_token("app", read="flags/")
        refused = run(node, *line.split(), "tenant/*")
        assert refused.exit_code == 2 and "leave out the *" in refused.stderr and "is --partial" in refused.stderr
        stdout_of(node, *line.split(), "tenant/*", "--partial")
