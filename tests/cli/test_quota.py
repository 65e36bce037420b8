"""`replidict quota`."""

import json

import pytest

from replidict.options import parse_size
from tests.support.clusters import cluster
from tests.support.command import run, stdout_of


@pytest.fixture
def node(tmp_path):
    with cluster(tmp_path, 1) as [d]:
        yield d


def test_sizes_are_read_as_people_type_them():
    """`parse_size` accepts decimal and binary units, in any case and with or without a space."""
    sizes = {"200MiB": 200 * 2**20, "200 MB": 200 * 10**6, "1.5g": 15 * 10**8, "2Ti": 2**41, "17": 17, "0.5kb": 500}
    assert {text: parse_size(text) for text in sizes} == sizes


def test_set_list_and_remove(node):
    """`quota set`, `list` and `remove` manage a quota, which limits writes while it is set. A size with a space needs
    no quotes, and control characters in a prefix are escaped."""
    assert stdout_of(node, "quota", "set", "c/", "200", "MiB", "--evict").split()[-7:] == [
        "c/", "0", "bytes", "200.0", "MiB", "evict", "0",
    ]  # fmt: skip
    stdout_of(node, "quota", "set", "c/", "1k", "--no-evict")
    listed = {"prefix": "c/", "max_bytes": 1000, "evict": False, "used_bytes": 0, "evicted": 0}
    assert json.loads(stdout_of(node, "quota", "list", "--json")) == {"quotas": [listed]}
    assert run(node, "set", "c/key", "x" * 1000).exit_code == 5
    assert [run(node, "quota", "remove", "c/").exit_code for _ in range(2)] == [0, 1]
    node.set_quota("\x1b[2J\n", 1000)
    assert r"\x1b[2J\n" in stdout_of(node, "quota", "list")


def test_resizing_keeps_the_mode(node):
    """Without `--evict` or `--no-evict`, an evicting quota goes on evicting. So a size without a unit is refused."""
    node.set_quota("c/", "1MB", evict=True)
    node["c/key"] = bytes(10_000)
    assert "512B" in run(node, "quota", "set", "c/", "512").stderr
    stdout_of(node, "quota", "set", "c/", "2MB")
    assert [(each.max_bytes, each.evict) for each in node.quotas()] == [(2_000_000, True)] and "c/key" in node


def test_mistakes_are_refused(node):
    """`quota set` refuses a bad size or prefix with advice, and sets nothing. A tiny size is accepted if it has a
    unit."""
    node["c/key"] = bytes(10_000)
    for prefix, size, advice in [
        ("c/", "lots", "500MB"),
        ("c/", "0", "50MiB"),
        ("new/", "200", "add a unit"),
        ("c/", "1.5", "add a unit"),
        ("c/", "512", "512B"),
        ("c/", "200B", "large enough for a key"),
        ("c/*", "1g", "write 'c/'"),
        ("", "1", "any"),
    ]:
        done = run(node, "quota", "set", prefix, size, "--evict")
        assert done.exit_code == 2 and advice in done.stderr
    assert node.quotas() == ()
    stdout_of(node, "quota", "set", "c/", "300B", "--evict")
    assert not node  # the new quota has evicted the key


def test_import_and_remove_say_what_they_have_evicted(node, tmp_path, caplog):
    """If `import` or `quota remove` makes a quota evict keys, the log says how many, because nobody expects those
    commands to delete keys."""
    node.set_quota("c/", 3000, evict=True)
    node.set_quota("c/in/", 3000)
    node.update(dict.fromkeys(["c/a", "c/b", "c/in/a", "c/in/b"], "x" * 1000))
    (file := tmp_path / "keys.json").write_text(json.dumps({"c/new": "x" * 1000}))
    stdout_of(node, "import", str(file))
    assert "'c/' has evicted 1 of its keys during the import" in caplog.text
    stdout_of(node, "quota", "remove", "c/in/")
    assert "'c/' has evicted 2 of its keys during the removal" in caplog.text
