"""Quotas through the public API."""

import asyncio

import pytest

from replidict import Archive, DictFull, NotCommitted, Quota, ReadTimeout, ReplicatedDict
from replidict.calls import quotas
from tests.support.clusters import in_an_outage, wait_until
from tests.support.two_programs import node_and_token

PAGE = "x" * 1000


def test_a_quota_refuses_only_growth_under_its_prefix(any_dict):
    """A write that would exceed a quota raises `DictFull`, which names the prefix. Writes elsewhere, and writes that
    don't add bytes, still succeed. Removing the quota lifts the limit."""
    d = any_dict
    d["up/a"] = PAGE
    d.set_quota("up/", 2000)
    assert d.quotas() == (Quota("up/", 2000, False, d.status().dict_bytes, 0),)
    with pytest.raises(DictFull, match=r"^this write was not applied: the quota .* 'up/' .* of 2,000 .*quota set"):
        d["up/b"] = PAGE
    d["other"] = PAGE
    d["up/a"] = PAGE
    asyncio.run(d.aio.set_quota("up/", None))
    d["up/b"] = PAGE
    assert asyncio.run(d.aio.quotas()) == ()


def test_the_oldest_write_is_evicted_in_the_revision_of_the_new_one(any_dict):
    """When a write exceeds an evicting quota, the least recently written key is evicted in the same revision, and a
    watch sees it expire. On a sub-dict, the prefixes of quotas are relative."""
    site = any_dict.sub("site/")
    any_dict.set_quota("other/", 300)
    site.set_quota("c/", 3000, evict=True)
    for key in "aba":
        site[f"c/{key}"] = PAGE
    with site.watch() as changes:
        revision = site.set("c/c", PAGE)
        change = changes.next(60)
    assert change.revision == revision == site.revision
    assert [(event.kind, event.key) for event in change.events] == [("expire", "c/b"), ("set", "c/c")]
    assert list(site) == ["c/a", "c/c"]
    assert [(each.prefix, each.evicted) for each in site.quotas()] == [("c/", 1)]
    assert [each.prefix for each in any_dict.quotas()] == ["other/", "site/c/"]


def test_a_lowered_quota_is_met_without_further_writes(d):
    """If a new quota requires more evictions than fit into one log entry, the leader continues evicting by itself."""
    d.update({f"c/{n:04}": 0 for n in range(3500)})
    # The quota has room for two of the 3,500 keys.
    d.set_quota("c/", d.status().dict_bytes // 1750, evict=True)
    wait_until(lambda: list(d) == ["c/3498", "c/3499"], "the other keys are evicted")


@pytest.mark.parametrize(
    ("prefix", "size", "evict"),
    [(b"c/", 1, True), (None, 1, True), ("c/", 1, "no"), *(("c/", n, True) for n in (0, -1, True, 1.5, "1", 2**63))],
)
def test_bad_arguments_are_refused(d, prefix, size, evict):
    """`set_quota` raises a `ValueError` for an invalid prefix, size or `evict=`. A size of 0 is invalid: it means no
    limit elsewhere, but would evict everything here."""
    with pytest.raises(ValueError, match="must be"):
        d.set_quota(prefix, size, evict=evict)


def test_a_prefix_with_a_star_is_refused(d):
    """A prefix is not a pattern, so a quota on "uploads/*" would limit nothing."""
    with pytest.raises(ValueError, match="is not a pattern: write 'uploads/'"):
        d.set_quota("uploads/*", "1MB")
    assert d.quotas() == ()


def test_resizing_keeps_the_mode(any_dict):
    """Without `evict=`, a quota keeps its mode. A new one doesn't evict, whatever the quotas around it do."""
    d = any_dict
    d.set_quota("c/", "1MB", evict=True)
    d.set_quota("c/in/deep/", "1MB", evict=True)
    d.set_quota("c/in/", "1MB")
    d.sub("c/").set_quota("", "2MB")
    asyncio.run(d.aio.set_quota("c/in/", "3MB"))
    assert [(each.max_bytes, each.evict) for each in d.quotas()[:2]] == [(2_000_000, True), (3_000_000, False)]
    d.set_quota("c/", "2MB", evict=False)
    assert not d.quotas()[0].evict


def test_sizes_are_taken_as_people_write_them(d):
    """`set_quota` accepts a size such as "200MiB", or a float, which is rounded down. The error for an invalid size
    shows an example."""
    for size, expected in ("200MiB", 200 * 2**20), (200e6, 200_000_000), (10_000 / 3, 3333):
        d.set_quota("c/", size)
        assert d.quotas()[0].max_bytes == expected
    for size in float("nan"), float("inf"), "lots":
        with pytest.raises(ValueError, match="such as '50MiB'"):
            d.set_quota("c/", size)


def test_a_likely_mistake_in_the_size_gets_a_warning(any_dict, caplog):
    """`set_quota` logs a warning if the evicting quotas together could fill the dict, or if a quota is tiny. Quotas
    that don't evict are not counted."""
    d = any_dict
    d["key"] = 1
    half = d.status().max_dict_bytes // 2
    d.set_quota("a/", half, evict=True)
    d.set_quota("b/", half)
    assert "quota" not in caplog.text
    d.set_quota("b/", half, evict=True)
    d.set_quota("c/", 300, evict=True)
    assert "'b/', caches may take" in caplog.text and "'c/' is only 300 bytes" in caplog.text


def test_a_token_sees_only_the_quotas_that_it_may_read(tmp_path):
    """`quotas` lists only the prefixes that the client's token may read. The error for exceeding another quota doesn't
    reveal its size."""
    with node_and_token(tmp_path) as (node, token):
        for prefix in ("ap", "app/c/", "flags/", "other/"):
            node.set_quota(prefix, 261)
        with ReplicatedDict.connect(node.status().address, token=token) as d:
            assert [each.prefix for each in d.quotas()] == ["app/c/", "flags/"]
            with pytest.raises(DictFull, match=r"'ap' has no room for \d+ more bytes\."):
                d["app/new"] = 1


@pytest.mark.slow
def test_the_archive_agrees_at_every_revision(tmp_path, monkeypatch):
    """Replaying an archive evicts the same keys at each revision as the live dict did. That includes batched writes, an
    eviction that takes several entries, and a replay that keeps its values in a file."""
    monkeypatch.setattr("replidict.fsm.size.eviction.PER_ENTRY_MAX", 2)
    monkeypatch.setattr("replidict.storage.archive.value_file.MEMORY_BYTES", 0)
    # `content` follows the watch's events, and `states` records the content at each revision.
    content = {}
    states = {}
    with ReplicatedDict(tmp_path / "d", archive=tmp_path / "archive", timeout=60) as d:
        d.set_quota("c/", 20_000, evict=True)
        wait_until(lambda: d.status().archive_lag == 0, "the archive has begun")
        with d.watch() as changes:
            # Write values of three sizes to keys in a scattered order, so that some are overwritten and others evicted.
            for future in [d.submit(f"c/{n * n % 23}", PAGE * (1 + n % 3)) for n in range(30)]:
                future.result(60)
            for key in list(d):
                d.expire(key, 3600)
            d.set_quota("c/", 4000, evict=True)
            wait_until(lambda: d.quotas()[0].used_bytes <= 4000, "the quota is met")
            last = d.set("c/last", PAGE)
            while last not in states:
                change = changes.next(60)
                content |= {event.key: event.value if event.kind == "set" else None for event in change.events}
                states[change.revision] = {key: value for key, value in content.items() if value}
        assert states[last] == dict(d)
    archive = Archive(tmp_path / "archive")
    assert {revision: dict(archive.at(revision)) for revision in states} == states


@pytest.mark.parametrize("source", ["d", "backup", "archive"])
def test_quotas_survive_a_restart_and_a_restore(tmp_path, source):
    """A quota keeps its settings, counters and order of eviction after a restart, and after a restore from a backup or
    an archive."""
    with ReplicatedDict(tmp_path / "d", archive=tmp_path / "archive", timeout=60) as d:
        d.set_quota("c:\0é/", 3000, evict=True)
        # The quota holds two values. "a" is evicted, and rewriting "b" makes "c" the next to go.
        for key in "abcb":
            d[f"c:\0é/{key}"] = PAGE
        before = d.quotas()
        d.backup(tmp_path / "backup")
    if source != "d":
        ReplicatedDict.restore(tmp_path / source, tmp_path / "restored")
    with ReplicatedDict(tmp_path / ("d" if source == "d" else "restored"), timeout=60) as d:
        assert d.quotas() == before
        (cache := d.sub("c:\0é/"))["d"] = PAGE
        assert list(cache) == ["b", "d"]


def test_revert_brings_evicted_keys_back_only_if_they_fit(d, tmp_path):
    """`revert` doesn't change quotas. It raises `DictFull` if the keys that it would bring back would be evicted again,
    and succeeds once the quota is large enough."""
    for key in "abc":
        d[f"c/{key}"] = PAGE
    size = d.status().dict_bytes
    d.backup(tmp_path / "backup")
    past = Archive(tmp_path / "backup").at()
    d.set_quota("c/", size - 1, evict=True)
    for view in (d, d.sub("c/")):
        with pytest.raises(DictFull, match="raise the quota"):
            view.revert(past)
    assert list(d) == ["c/b", "c/c"]
    d.set_quota("c/", size, evict=True)
    d["c/new"] = PAGE * 2
    # Two keys are added back, none is changed, and "c/new" is deleted.
    assert d.revert(past) == (2, 0, 1) and dict(d) == dict(past)


def test_revert_counts_the_keys_that_it_leaves_alone(d, tmp_path, caplog):
    """When `revert` checks a quota, it also counts keys outside the reverted sub-dict. A dry run logs the size that is
    needed, and a quota of that size is enough."""
    ann = d.sub("c/ann/")
    ann.update(a=PAGE, b=PAGE)
    ann.set("timed", PAGE, ttl=3600)
    d.backup(tmp_path / "backup")
    past = Archive(tmp_path / "backup").at()
    d["c/bob"] = PAGE
    needed = d.status().dict_bytes
    del ann["b"]
    ann.set("timed", 1, ttl=3600)
    d.set_quota("c/", needed - 1, evict=True)
    # The result counts the added, changed and deleted keys.
    assert ann.revert(past, dry_run=True) == (1, 1, 0) and f"would need {needed:,} bytes" in caplog.text
    with pytest.raises(DictFull, match="nothing was reverted"):
        ann.revert(past)
    d.set_quota("c/", needed, evict=True)
    assert ann.revert(past) == (1, 1, 0) and len(d) == 4


@pytest.mark.parametrize("size", [None, 2000], ids=["removed", "lowered"])
@pytest.mark.parametrize("pieces", [0, 1])
def test_a_restore_does_not_repeat_an_eviction(tmp_path, monkeypatch, caplog, size, pieces):
    """Restoring the revision just before a quota caused an eviction brings back the old quotas and all keys. Restoring
    a revision in the middle of the eviction turns eviction off, with a warning."""
    monkeypatch.setattr("replidict.fsm.size.eviction.PER_ENTRY_MAX", 2)
    with ReplicatedDict(tmp_path / "old", timeout=60) as d:
        d.set_quota("c/", 2000, evict=True)
        d.set_quota("c/in/", 100_000)
        d.update({f"c/in/{n}": PAGE for n in range(9)})
        revision = d.revision
        before = d.quotas()
        d.set_quota("c/in/", size, evict=True)
        wait_until(lambda: len(d) == 1, "the keys are evicted")
    # The eviction removes two keys per revision. `pieces` is how many of those revisions are restored.
    ReplicatedDict.restore(tmp_path / "old", tmp_path / "new", at=revision + pieces)
    assert ("in the middle of evicting" in caplog.text) == bool(pieces)
    with ReplicatedDict(tmp_path / "new", timeout=60) as d:
        assert not d.quotas()[-1].evict and len(d) == 9 - 2 * pieces
        assert pieces or d.quotas() == before


@pytest.mark.slow
def test_a_quota_is_not_set_if_the_present_one_cannot_be_read(tmp_path):
    """Without a majority, the caller learns that nothing has changed, and doesn't get the error of a read."""
    with in_an_outage(tmp_path, "own", 0.05) as d, pytest.raises(NotCommitted, match="nothing was written"):
        d.set_quota("cache/", "1MiB")


def test_a_quota_that_is_set_is_not_reported_as_failed(d, monkeypatch):
    """After the write, `set_quota` reads the quotas only to give advice. The call succeeds even if that fails."""
    listed = quotas.listed

    def fail_once_it_is_set(*arguments, **named):
        found = yield from listed(*arguments, **named)
        if found:
            raise ReadTimeout("no answer")
        return found

    with monkeypatch.context() as patch:
        patch.setattr(quotas, "listed", fail_once_it_is_set)
        d.set_quota("cache/", "1MiB", evict=True)
    assert [quota.prefix for quota in d.quotas()] == ["cache/"]
