"""What people write before they have read a guide works, or gets a message that says what to do."""

import asyncio
import shelve
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import make_dataclass

import pytest

from replidict import EncodingError, InUseError, ReplicatedDict, ReplidictError
from tests.support.clusters import QUICK, cluster, wait_until


@pytest.mark.slow
def test_a_directory_is_opened_again(tmp_path):
    """Opening a directory that is in use raises an error with advice, which depends on whether this process or another
    one has it open."""
    with ReplicatedDict(tmp_path, options=QUICK):
        for share in (False, True):
            with pytest.raises(InUseError, match=r"this process.*notebook.*close\(\).*share=True"):
                ReplicatedDict(tmp_path, share=share, timeout=0.2)
        program = f"import replidict; replidict.ReplicatedDict({str(tmp_path)!r})"
        failed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "reloader" in failed.stderr and "share=True" in failed.stderr
    assert failed.stderr.count("Traceback") == 1


@pytest.mark.slow
def test_sharing_waits_for_another_thread_to_close_the_dict(tmp_path, caplog):
    """`share=True` logs once why it is waiting, waits on, and succeeds when the unshared dict is closed."""
    with ThreadPoolExecutor() as pool, ReplicatedDict(tmp_path, options=QUICK) as unshared:
        unshared["a"] = 1
        opening = pool.submit(ReplicatedDict, tmp_path, share=True, timeout=60)
        wait_until(lambda: "call its close()" in caplog.text, "the reason is logged")
    with opening.result() as shared:
        assert shared["a"] == 1
    assert caplog.text.count("waiting up to 60 s") == 1


def class_of(module, name, *bases):
    """Return a stand-in for a class of a package that the tests don't install."""
    return type(name, bases, {"__module__": module})


@pytest.mark.parametrize(
    ("kind", "advice"),
    [
        (class_of("numpy", "ndarray"), r"\.tolist\(\)"),
        (class_of("numpy", "float64", class_of("numpy", "generic"), float), r"\.item\(\)"),
        (class_of("pandas.core.frame", "DataFrame"), r"\.to_dict"),
        (class_of("pandas", "Categorical"), "built-in types"),
    ],
)
def test_values_of_numpy_and_pandas(d, kind, advice):
    """The error for a NumPy or pandas value says how to convert it. It doesn't advise `type=`, which fails for them."""
    with pytest.raises(EncodingError, match=advice) as refused:
        d["k"] = {"weights": [kind()]}
    assert "type=" not in str(refused.value)
    with pytest.raises(TypeError, match=advice):
        d.sub("models/", type=make_dataclass("Model", [("weights", kind)]))


def test_the_keys_of_cachetools(d):
    """The keys that cachetools makes for keyword arguments contain a class, so they can't be stored. The error shows a
    `key=` function that works."""
    key = 1, class_of("cachetools.keys", "_HashedTuple", tuple), ("b", 2)
    for cache in (d, d.sub("cache/")):
        with pytest.raises(EncodingError, match="key=lambda"):
            cache[key] = 3


def test_the_writeback_of_shelve(tmp_path):
    """Passing `writeback=True`, as for `shelve`, raises an error that recommends `edit`. No directory is created."""
    with pytest.raises(TypeError, match=r"with d\.edit\(key\) as value"):
        ReplicatedDict(tmp_path / "d", writeback=True)
    assert not list(tmp_path.iterdir())


def test_a_shelf(d):
    """`shelve.Shelf` works on a whole dict. On a sub-dict, it raises errors that say why it doesn't."""
    shelf = shelve.Shelf(d.sub("shelf/"))
    with pytest.raises(EncodingError, match=r"shelve\.Shelf.*whole dict"):
        shelf["a"] = 1
    with pytest.raises(ReplidictError, match="can't be closed"):
        shelf.close()
    with shelve.Shelf(d) as shelf:
        shelf["a"] = range(3)
        assert dict(shelf) == {"a": range(3)}


def test_a_prefix_that_looks_like_a_pattern_gets_a_warning(tmp_path):
    """A prefix that ends in `*` copies no key, so reads go through the node. The warning names the caller's line, and
    the prefix to write."""
    warning = pytest.warns(UserWarning, match="is not a pattern: write 'cache/'")
    with cluster(tmp_path, 1, options=QUICK) as (d,):
        d["cache/a"] = 1
        with warning as caught, ReplicatedDict.connect(d.status().address, copy=["cache/*"]) as connected:
            assert connected.scan("cache/") == [("cache/a", 1)]
    assert [each.filename for each in caught] == [__file__]


def test_printing_an_object_shows_its_name_and_state(d):
    """In a REPL or a log, locks, leases, registrations, queues, jobs and streams say which they are, and how they
    stand."""
    lock = d.lock("name")
    assert "<unlocked replidict.Lock object 'name'" in repr(lock)
    with lock as held:
        assert f"<locked replidict.Lock object 'name', token {held.token}," in repr(lock)
    semaphore = d.semaphore("pool", 3)
    with semaphore:
        assert "'pool', 1 of 3 permits held here" in repr(semaphore)
    with d.lease(600) as lease:
        assert lease.ttl == 600 and f"<Lease {lease.id}, ttl 600 s, " in repr(lease)
    assert repr(lease).endswith("lost>")
    with d.register("key", 1) as registration:
        assert repr(registration) == "<Registration 'key', registered>"
    assert repr(registration) == "<Registration 'key', closed>"
    assert repr(d.stream("log/", keep=5)) == "<Stream 'log/', keep=5>"
    jobs = d.queue("jobs/")
    assert repr(jobs) == "<Queue 'jobs/'>"
    jobs.put("job")
    job = jobs.get()
    assert repr(job) == "<Job 1 of 'jobs/', attempt 1>"
    job.done()
    assert repr(job) == "<Job 1 of 'jobs/', attempt 1, over>"


def test_an_empty_queue_or_stream_is_true(d):
    """`if queue:` and `queue or default` test for None, as with `queue.Queue`, although there is a `len`."""
    assert d.queue("jobs/") and d.stream("log/")


def test_an_object_of_another_event_loop_says_so(d):
    """A watch that is kept from one `asyncio.run` to the next raises an error, instead of waiting forever."""

    async def begin():
        watch = d.aio.watch("k")
        assert await watch.next(0.001) is None
        return watch

    watch = asyncio.run(begin())
    with closing(watch), pytest.raises(RuntimeError, match="belongs to another event loop"):
        asyncio.run(watch.next(60))
