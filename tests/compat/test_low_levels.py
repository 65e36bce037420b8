"""Data from below feature level 8 opens whole, although nothing runs at those levels any more."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import islice

import pytest
from click.testing import CliRunner

from replidict import Archive, HistoryLost, ReplicatedDict
from replidict.cli.main import main
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.old_deadlines import DEADLINES
from replidict.storage.directory import level_of
from replidict.storage.offline import inspect
from replidict.testing.cluster import free_addresses
from replidict.version import LEVEL, OLDEST
from tests.compat.old_release import sources
from tests.compat.recordings import content_of, expected, unpacked
from tests.support.adapters import django_cache
from tests.support.adapters import downtime as downtime
from tests.support.clusters import wait_until
from tests.support.processes import Process, start_all, wait_for_equal_digests

pytestmark = pytest.mark.slow

BELOW_7 = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"]


# -- stopped clusters -------------------------------------------------------------------------------------------------


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("first", [(1, 2), (0, 2)], ids=["without the longest log", "with the longest log"])
@pytest.mark.parametrize(
    ("release", "name"),
    [
        ("2.0.0", "cluster_at_7"),
        ("1.3.3", "cluster_at_7"),
        *((release, "cluster") for release in ("2.0.0", "1.3.3", *BELOW_7)),
    ],
)
def test_a_stopped_cluster(tmp_path, release, name, first):
    """Three members have stopped at different log entries. Any two of them raise the level, and have all the data. The
    third catches up, and all three have the same digest."""
    with ExitStack() as stack:
        recorded, nodes, fronts = stopped_cluster(unpacked(release, name, tmp_path), stack)
        assert len({inspect(node.path).last_index for node in nodes}) == 3
        start_all([nodes[number] for number in first])
        check_cluster(fronts[2], recorded)
        assert nodes[2].status()["feature_level"] == OLDEST.level

        start_all([node for node in nodes if not node.alive])
        wait_until(lambda: all(node.status()["feature_level"] == LEVEL for node in nodes), "the level has risen")
        wait_for_equal_digests(nodes)
        for front in fronts:
            check_cluster(front, recorded)


def test_a_cluster_whose_third_founder_never_appeared(tmp_path):
    """Release 1.3.3 has kept such a cluster at level 5. Its two members now reach level 8 without the third."""
    with ExitStack() as stack:
        recorded, nodes, fronts = stopped_cluster(unpacked("1.3.3", "two_founders", tmp_path), stack)
        assert recorded["level"] == 5
        start_all(nodes[:2])
        check_cluster(fronts[1], recorded)
        assert nodes[1].status()["feature_level"] == OLDEST.level
        wait_for_equal_digests(nodes[:2])


def stopped_cluster(root, stack):
    """Return the description of a recorded cluster, its members, and the free addresses at which they will listen."""
    recorded = json.loads((root / "expected.json").read_text())
    addresses = recorded["addresses"]
    via = dict(zip(addresses, free_addresses(3), strict=True))
    nodes = [Process(root / f"n{number}", own, addresses, via=via, timeout=60) for number, own in enumerate(addresses)]
    for node in nodes:
        node.listen_at(via[node.address])
        node.wait_for_programs(0)
        stack.callback(node.kill)
    return recorded, nodes, list(via.values())


def check_cluster(address, recorded):
    """Check that a member has the recorded content."""
    with ReplicatedDict.connect(address, timeout=60) as d:
        d.barrier()
        check_content(d, recorded)


def check_content(d, recorded):
    """Check that a dict has the recorded keys, values, order, revisions, ttls, jobs and tokens, and can write."""
    assert content_of(d) == recorded["content"]
    if recorded["level"] >= 3:
        assert 10**8 < d.ttl("expiring") <= 10**9 + 1
        jobs = {job.value: job.attempts for job in d.queue("jobs/").scan()}
        assert jobs == {"tried": 1, "plain": 0, "urgent": 0, "delayed": 0}
    if recorded["level"] >= 5:
        assert [(token.name, token.read, token.write) for token in d.tokens()] == [("web", ("flags/",), ("web/",))]
    d["new"] = 1
    del d["new"]


# -- a single node at level 7 -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("source", ["d", "backup.db", "archive"])
def test_a_single_node_at_level_7(tmp_path, source):
    """Its directory opens, and its backup and its archive can be restored."""
    root = unpacked("2.0.0", "lone_at_7", tmp_path)
    recorded = json.loads((root / "expected.json").read_text())
    assert recorded["level"] == inspect(root / "d").feature_level == 7
    path = root / "d"
    if source != "d":
        path = tmp_path / "restored"
        ReplicatedDict.restore(root / source, path, count_downtime=False)
    with ReplicatedDict(path, timeout=60) as d:
        check_content(d, recorded)
        assert d.status().feature_level == LEVEL


def test_restores_of_a_backup_from_level_7_give_no_job_number_twice(tmp_path):
    """That backup has no counter for the jobs of all queues."""
    root = unpacked("2.0.0", "lone_at_7", tmp_path)
    for name in ("restored", "restored again"):
        ReplicatedDict.restore(root / "backup.db", root / name)
    numbers = []
    for name in ("d", "restored", "restored again"):
        with ReplicatedDict(root / name, timeout=60) as d:
            numbers.append(d.queue("new/").put(name))
    assert numbers[0] < numbers[1] < numbers[2]


def left_by_1_3_3(path, statements, address=None):
    """Run a program of 1.3.3 that has the dict `d`, and ends without closing it."""
    opening = f"d = replidict.ReplicatedDict(sys.argv[1], address={address!r}, timeout=60)"
    program = f"import os, sys, replidict\n{opening}\n{statements}\nos._exit(0)"
    subprocess.run([sys.executable, "-c", program, path], cwd=sources("1.3.3"), check=True, timeout=120)
    return path


def test_a_lock_that_a_sub_dict_took_at_level_7_is_the_whole_dicts(tmp_path):
    """It has no prefix in its name. It stays held, and can be broken."""
    [address] = free_addresses(1)
    take = f"c = d.connect({address!r}, timeout=60); (lock := c.sub('a/').lock('x', ttl=3600)).acquire()"
    with ReplicatedDict(left_by_1_3_3(tmp_path, take, address), address=address, timeout=60) as d:
        assert not d.lock("x").acquire(blocking=False)
        assert [each.name for each in d.locks()] == ["x"] and not d.sub("a/").locks()
        assert d.break_lock("x", token=d.leader("x").token)
        assert d.lock("x").acquire(blocking=False)


def test_a_token_that_a_sub_dict_created_at_level_7_stays_its_own(tmp_path):
    """Such a token has no prefix in its name. Its sub-dict can still list, change and revoke it, and no other can."""
    with ReplicatedDict(left_by_1_3_3(tmp_path, "d.sub('a/').create_token('ci', write='')"), timeout=60) as d:
        a, b = d.sub("a/"), d.sub("b/")
        with pytest.raises(ValueError, match="already a token named 'ci'"):
            a.create_token("ci", write="")
        for change in (b.revoke_token, lambda name: b.update_token(name, write="")):
            with pytest.raises(ValueError, match="'ci' has rights outside the sub-dict 'b/'"):
                change("ci")
        b.create_token("ci", write="")
        a.update_token("ci", write="builds/")
        assert [(each.name, each.write) for each in d.tokens()] == [("b/ci", ("b/",)), ("ci", ("a/builds/",))]
        assert a.revoke_token("ci") and [each.name for each in d.tokens()] == ["b/ci"]


def test_entries_that_keep_dropped_at_level_7_count_as_lost(tmp_path):
    """A follower doesn't take them for unused numbers, even after older entries have come back."""
    path = left_by_1_3_3(tmp_path, "for n in range(5): d.stream('s/', keep=1).append(n)")
    with ReplicatedDict(path, timeout=60) as d:
        d.update({f"s/{n:016}": "imported" for n in (1, 2)})
        with d.stream("s/").follow(after=1) as entries, pytest.raises(HistoryLost, match="entry 3 "):
            list(islice(entries, 2))


def test_even_a_command_that_reads_locks_1_3_3_out(tmp_path):
    """`replidict get` runs a node, which needs level 8. It goes no further, so 2.0.0 still opens the directory."""
    path = unpacked("1.3.3", "closed", tmp_path)
    done = CliRunner().invoke(main, ["get", "int", "--node", str(path)])
    assert (done.exit_code, done.stdout, level_of(path)) == (0, "-8\n", OLDEST.level)


# -- the migration ----------------------------------------------------------------------------------------------------


def survives_a_kill(tmp_path, release, steps):
    """Kill a node at these steps of opening an old directory, and check the next start. Returns False if the node has
    opened without reaching them."""
    path = unpacked(release, "killed", tmp_path)
    node = Process(path).start(cut=steps)
    was_killed = not node.status()
    node.kill()
    assert inspect(path).damage is None
    with ReplicatedDict(path, timeout=60) as d:
        assert content_of(d) == expected(release, "killed")
        d["new"] = 1
        assert d.status().feature_level == level_of(path) == LEVEL
    shutil.rmtree(path)
    return was_killed


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    "steps",
    [
        ["CREATE TABLE kept", "COMMIT"],
        ["CREATE TABLE kept", "COMMIT", "after"],
        ["VACUUM INTO", "after"],
        ["INSERT INTO log", "PRAGMA user_version", "COMMIT"],
    ],
    ids=", ".join,
)
def test_a_kill_during_the_migration_loses_nothing(tmp_path, steps):
    """The next start finishes the migration."""
    assert survives_a_kill(tmp_path, "0.1.0", steps)


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", ["0.1.0", "0.5.0"])
def test_a_kill_before_any_step_of_the_first_opening_loses_nothing(tmp_path, release):
    """The node is killed before each SQL statement, sync and rename in turn."""
    count = 1
    while survives_a_kill(tmp_path, release, [""] * count):
        count += 1
    assert count > 30


def files_in(path):
    """Return the content of the files in a directory, apart from those that only coordinate access."""
    files = [file for file in path.rglob("*") if file.is_file() and not file.name.endswith(("lock", "-shm"))]
    return {file: content for file in files if (content := file.read_bytes())}


@pytest.mark.parametrize("name", ["closed", "killed"])
@pytest.mark.parametrize("release", [*BELOW_7, "1.3.3"])
def test_tools_that_only_read_leave_an_old_directory_unchanged(tmp_path, release, name):
    """`inspect`, `history`, `Archive` and a restore don't migrate their source."""
    path = unpacked(release, name, tmp_path)
    before = files_in(path)
    for command in (["inspect", str(path)], ["history", str(path), "int"]):
        done = CliRunner().invoke(main, command)
        assert done.exit_code == 0, done.output
    assert Archive(path).at()["int"] == -8
    ReplicatedDict.restore(path, tmp_path / "restored")
    assert files_in(path) == before


# -- the adapters' second keys ----------------------------------------------------------------------------------------

TIMEOUT = 10**9
"""The timeout of the recorded entries, in seconds."""


@pytest.mark.parametrize("source", ["directory", "backup"])
def test_an_overdue_login_stays_overdue(tmp_path, source):
    """At level 5, a session has its deadline in a second key. That still ends the session, although its ttl hasn't."""
    root = unpacked("1.3.3", "second_keys", tmp_path)
    sessions = json.loads((root / "sessions.json").read_text())
    path = root / "d"
    if source == "backup":
        path = tmp_path / "restored"
        ReplicatedDict.restore(root / "backup.db", path)
    with ReplicatedDict(path, timeout=60) as d:
        keys = {user: f"django.contrib.sessions.cache{key}" for user, key in sessions.items()}
        assert all(f"django.cache/:1:{key}" in d for key in keys.values())
        assert django_cache(d).get_many(keys.values()) == {keys["valid"]: {"user": "valid"}}


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_a_second_key_applies_until_its_entry_is_written(tmp_path, downtime):
    """A write gives the entry a deadline of its own, and leaves the second key to expire."""
    names = ["read", "added", "touched late", "touched", "rewritten"]
    with ReplicatedDict(unpacked("1.3.3", "second_keys", tmp_path) / "d", timeout=60) as d:
        cache = django_cache(d)
        second_keys = dict(d.sub(DEADLINES))
        assert [*cache.get_many(names)] == names and ReplidictCache(d).inc("visits") == 2
        assert cache.touch("touched", 3 * TIMEOUT) and not cache.add("added", 2)

        # The old deadlines pass. Writes now treat those entries as absent.
        downtime(2 * TIMEOUT)
        cache.set("rewritten", 2, 300)  # the dict removes it before its old second key
        assert cache.add("added", 2, 300) and not cache.touch("touched late", 7200)
        assert cache.get_many(names) == {"added": 2, "touched": 1, "rewritten": 2}
        assert ReplidictCache(d).inc("visits") == 1 and dict(d.sub(DEADLINES)) == second_keys
