"""The limit on the size of the dict: where it comes from, and what programs see when it is reached."""

import re
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from replidict import DictFull, NotCommitted, Options
from replidict.fsm import commands as cmd
from replidict.node.lifecycle import node_runner
from replidict.node.size_limit import with_size_limit
from replidict.options import NO_NETWORK, MiB
from replidict.testing.cluster import QUICK, free_addresses
from tests.support.clusters import Dict, alone, node_of, open_member, wait_until

SMALL = Options(max_dict_bytes=10_000)


@pytest.mark.parametrize("kind", ["own", "attached-part", "connected", "connected-none"])
def test_a_full_dict_refuses_only_to_grow(tmp_path: Path, kind: str) -> None:
    """A full dict refuses only writes that make it larger. Locking, overwriting and taking jobs still work, the status
    shows the size at once, and finishing a job makes room."""
    with alone(tmp_path, kind, options=SMALL) as d:
        jobs = d.queue("jobs/")
        jobs.put(b"x" * 4000)
        d["a"] = b"x" * 4000
        status = d.status()
        assert (9000 < status.dict_bytes < 10_000, status.max_dict_bytes) == (True, 10_000)
        with pytest.raises(DictFull, match=r"is full.* 9,... of at most 10,000 bytes.*Delete keys") as refused:
            d.update({"a": b"x" * 4100, "b": b"x" * 1000})
        assert isinstance(refused.value, NotCommitted)
        with d.lock("lock"):
            d.set("a", b"y" * 4000, ttl=1000)

        # A job that fails stays in the queue, so there is still no room. Once it is finished, there is.
        with pytest.raises(DictFull), jobs.get(timeout=60):
            d["b"] = b"x" * 1000
        with jobs.get(timeout=60):
            pass
        d["b"] = b"x" * 1000
        assert dict(d) == {"a": b"y" * 4000, "b": b"x" * 1000}


def test_a_split_update_says_how_far_it_got(tmp_path: Path) -> None:
    """If an `update` is split into several writes and the dict fills up halfway, the `DictFull` error says how many
    keys were written: here 4."""
    options = replace(SMALL, max_command_bytes=3000)
    with Dict(tmp_path, options=options) as d, pytest.raises(DictFull, match=r"; .*\b4\b"):
        d.update(dict.fromkeys("abcdef", b"x" * 2000))


def test_a_dict_that_is_too_large_opens(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A dict that is larger than `max_dict_bytes` still opens, logs that it is full, and can shrink. Opened with a
    higher limit, it can grow again."""
    with Dict(tmp_path) as d:
        d.update(dict.fromkeys("abc", b"x" * 10_000))
    with Dict(tmp_path, options=SMALL) as d:
        assert (len(d), d.status().max_dict_bytes) == (3, 10_000)
        with pytest.raises(DictFull):
            d.increment("n")
        wait_until(lambda: "refused with DictFull: the dict is 307% full" in caplog.text, "the warning")
        d["a"] = b"x" * 9000
        del d["b"]
    with Dict(tmp_path, options=Options(max_dict_bytes=50_000)) as d:
        assert d.increment("n") == 1


def test_the_log_warns_once_at_80_percent(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The node logs a warning when the dict passes 80% of its limit. It warns again only after the dict has been
    clearly smaller."""
    with Dict(tmp_path, options=SMALL) as d:
        for percent in (79, 81, 79, 82, 60, 83):
            # The limit is 10,000 bytes, and the entry's overhead about 260.
            d["a"] = b"x" * (percent * 100 - 260)
            for _ in range(2):  # each call is followed by a full step
                node_of(d).call(lambda: None).wait(60)
        wait_until(lambda: "83% full" in caplog.text, "the last warning")
    assert re.findall(r"the dict is (\d+)% full", caplog.text) == ["81", "83"]


@pytest.mark.slow
def test_the_smallest_member_sets_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster's size limit is the smallest of its members' limits, whether they come from memory or from
    `max_dict_bytes`, and even while that member is down. It is updated when the member restarts with more memory, or is
    removed."""
    addresses = free_addresses(3)

    def start(number: int, memory: int, most: int | None = None) -> Dict:
        """Open a member with `memory` MiB of memory, and `most` as its `max_dict_bytes`."""
        monkeypatch.setattr(node_runner, "memory_limit", lambda: memory * MiB)
        options = replace(QUICK, max_dict_bytes=most)
        return stack.enter_context(open_member(tmp_path, addresses, number, options=options))

    def default_limit(memory: int) -> int | None:
        return with_size_limit(QUICK, memory * MiB, addresses[0]).max_dict_bytes

    def wait_for_limit(most: int | None) -> None:
        wait_until(
            lambda: first.status().max_dict_bytes == second.status().max_dict_bytes == most, f"a limit of {most}"
        )

    with ExitStack() as stack:
        first = start(0, 4000)
        second = start(1, 4000, 10**9)
        small = start(2, 500)
        wait_for_limit(default_limit(500))

        # The smallest member restarts with more memory.
        small.close()
        small = start(2, 900)
        wait_for_limit(default_limit(900))

        # Its limit still applies while it is down, even after another member has restarted.
        small.close()
        second.close()
        second = start(1, 4000, 10**9)
        second["after an election"] = 1
        first["after an election"] = 1
        wait_for_limit(default_limit(900))

        # Once it is removed, the second member's option is the smallest limit.
        first.remove_peer(addresses[2])
        wait_for_limit(10**9)


@pytest.mark.parametrize(
    ("memory", "member", "single"),
    [(128, 16, 16), (256, 46, 72), (512, 151, 235), (1024, 360, 560), (8192, 3585, 5577)],
)
def test_the_default_limit(memory: int, member: int, single: int) -> None:
    """The default size limits, in MiB, of a cluster member and of a single node are those in the documentation."""
    limits = [with_size_limit(Options(), memory * MiB, address).max_dict_bytes or 0 for address in ("a:1", NO_NETWORK)]
    assert [limit // MiB for limit in limits] == [member, single]


@pytest.mark.parametrize(("chosen", "filling", "kept"), [(None, 0, True), (None, 16, False), (60, 16, True)])
def test_the_history_gives_way_only_to_a_large_dict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chosen: int | None, filling: int, kept: bool
) -> None:
    """With little memory, the in-memory history for watches shrinks only if the dict is large, and never if the program
    has set `history_bytes`."""
    # Sizes are in units of 64 KiB. The memory is 128 units, the dict has `filling`, and `history_bytes` is `chosen`.
    unit = MiB // 16
    monkeypatch.setattr(node_runner, "memory_limit", lambda: 128 * unit)
    options = replace(QUICK, max_dict_bytes=10**9, history_bytes=chosen * unit if chosen else Options.history_bytes)
    with Dict(tmp_path, options=options) as d:
        before = d.set("filling", bytes(filling * unit))
        node_of(d).call(lambda: None).wait(60)  # a full step follows

        # These writes push the first one out of the history only if that has shrunk.
        for number in range(14):
            d["a"] = bytes([number]) * unit
        d.barrier()
        assert (node_of(d).history.oldest <= before) is kept


@pytest.mark.slow
def test_no_write_precedes_the_limit(tmp_path: Path) -> None:
    """In a new cluster, the log entry that sets the size limit directly follows the one that raises the feature level,
    even if a write is waiting."""
    addresses = free_addresses(2)
    with open_member(tmp_path, addresses, 0, options=SMALL, timeout=60) as d:
        waiting = d.submit("a", 1)
        with open_member(tmp_path, addresses, 1, options=SMALL):
            waiting.result()
            wait_until(lambda: d.status().max_dict_bytes is not None, "there is a limit")
            node = node_of(d)
            entries = node.call_and_wait(lambda: node.engine.log.entries_from(1, MiB))
    commands = [cmd.decode(entry.command) for entry in entries]
    before = commands[[*map(type, commands)].index(cmd.SetLimits) - 1]
    assert isinstance(before, cmd.RaiseLevel)
