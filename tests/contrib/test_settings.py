"""The URL that all adapters accept, and the files with credentials. `test_tokens.py` connects each adapter by URL."""

import runpy
import traceback
from dataclasses import asdict
from inspect import signature
from urllib.parse import urlencode

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured as WrongBeat
from django.core.exceptions import ImproperlyConfigured
from tooz.coordination import get_coordinator

from replidict import Options, ReplicatedDict, SecurityError
from replidict.contrib import django
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import ReplidictStorage
from replidict.contrib.opened import close_all
from replidict.contrib.patroni_config import Section
from replidict.contrib.settings import parse_url, with_files
from replidict.contrib.url_mistakes import NAMES
from replidict.token_keys import new_token
from tests.support.adapters import close_dicts as close_dicts
from tests.support.clusters import QUICK, cluster, free_addresses
from tests.support.wire import SECRET

HIDDEN = new_token()

MAKERS = [
    lambda url: django.ReplidictCache(url, {}),
    lambda url: ReplidictCache(path=url),
    lambda url: ReplidictStore(path=url),
    lambda url: ReplidictJobStore(path=url),
    lambda url: Scheduler(Celery(set_as_current=False, changes={"beat_replidict": {"path": url}})),
    lambda url: Section.parse({"data_dir": url}).arguments(),
]


def test_a_url_is_converted():
    """`parse_url` decodes the path, and converts each setting to its type."""
    found = parse_url("replidict:///a%20b?peers=&zone=&pickle=false&timeout=1.5&copy=a/,b/&secret_file=x&secret_file=y")
    expected = {"peers": [], "pickle": False, "timeout": 1.5, "copy": ["a/", "b/"], "secret_file": ["x", "y"]}
    assert found == {"path": "/a b", **expected}


def test_a_url_takes_every_option():
    """Every field of `Options` can be given in a URL, also to Patroni. Sizes and durations may have units."""
    wanted = Options(lease_reads=True, switch_interval=None, max_value_bytes=16 << 20, archive_retain=5400)
    query = urlencode(asdict(wanted) | {"max_value_bytes": "16MiB", "archive_retain": "1h30m"})
    url = f"replidict://?connect=127.0.0.1:1&{query}"
    assert with_files(parse_url(url))["options"] == Section.parse({"data_dir": url}).arguments()["options"] == wanted
    assert parse_url("replidict:///d?timeout=2m")["timeout"] == 120


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("redis://:HIDDEN@127.0.0.1/0", "neither a directory"),
        ("ADDRESS", "neither a directory"),
        ("replidict://HIDDEN@ADDRESS", "give one of these"),
        ("replidict://connect=ADDRESS&token=HIDDEN", "give one of these"),
        ("replidict://?connect=&token=HIDDEN", "doesn't say where"),
        ("replidict://?connect=ADDRESS&pickle=0", "must be True or False"),
        ("replidict://?connect=ADDRESS&heartbeat=soon", "heartbeat: 'soon' is not a duration"),
        ("replidict://?connect=ADDRESS&tokn=HIDDEN", "tokn"),
        ("replidict://?connect=ADDRESS&token_file=HIDDEN", "not the token itself"),
        ("replidict://?connect=ADDRESS&token=HIDDEN&token_file=file", "not both"),
    ],
)
def test_a_wrong_url_is_refused(url, why, tmp_path, monkeypatch):
    """A wrong URL doesn't become a folder, and the error doesn't show its credentials."""
    monkeypatch.chdir(tmp_path)
    for make in MAKERS:
        with pytest.raises((TypeError, ValueError, ImproperlyConfigured, WrongBeat), match=why) as caught:
            make(url.replace("HIDDEN", HIDDEN).replace("ADDRESS", free_addresses(1)[0]))
        assert HIDDEN not in "".join(traceback.format_exception(caught.value))
    assert not list(tmp_path.iterdir())


def coordinator(url, **options):
    found = get_coordinator(url, b"member", **options)
    found.start()
    found.stop()


@pytest.mark.parametrize(
    ("make", "warning"),
    [
        (
            lambda url: django.ReplidictCache(f"{url}&prefix=a/", {"OPTIONS": {"prefix": "b/"}}),
            "'prefix' is given twice",
        ),
        (lambda url: django.ReplidictCache("here", {"OPTIONS": {"path": "there"}}), "'path' is given"),
        (lambda url: django.ReplidictCache(url, {"TIMEOUT": 1, "timeout": 2}), "'TIMEOUT' is given"),
        (lambda url: django.ReplidictCache(url, {"OPTION": {"pickle": True}}), "ignores 'OPTION'"),
        (lambda url: django.ReplidictCache("", {}), "no LOCATION"),
        (lambda url: django.ReplidictCache(url, {"TIMEOUT": "1h"}), "TIMEOUT='1h' is not a number"),
        (lambda url: django.ReplidictCache(url, {"OPTIONS": {"MAX_ENTRIES": "10k"}}), "'10k' is not a number"),
        (lambda url: ReplidictCache(f"{url}&prefix=a/", prefix="b/"), "'prefix' is given"),
        (lambda url: ReplidictStore(url, share=True), "'share' is given"),
        (
            lambda url: ReplidictStore(url, heartbeat=0.02, options=Options(heartbeat=0.01)),
            "'heartbeat' is given twice",
        ),
        (lambda url: ReplidictStorage(f"{url}&timeout=3", timeout=4), "'timeout' is given"),
        (lambda url: Section.parse({"data_dir": "replidict:///data?zone=a", "zone": "b"}), "'zone' is given"),
        (lambda url: coordinator(f"{url}&timeout=30", timeout=40), "'timeout' is given"),
    ],
)
def test_no_setting_is_dropped_in_silence(make, warning, tmp_path):
    """A setting that is given twice, ignored or read in a surprising way causes a warning."""
    with pytest.warns(UserWarning, match=warning):
        make(f"replidict://{tmp_path}?share=false")


@pytest.mark.parametrize(
    "make",
    [
        lambda url: django.ReplidictCache(url, {"OPTIONS": {"pickle": "False"}}),
        lambda url: ReplidictCache(url, pickle="0"),
        lambda url: ReplidictJobStore(url, pickle="no"),
    ],
)
def test_text_that_says_no_does_not_turn_pickling_on(make, tmp_path):
    """Python takes any text for true, so such a value is refused."""
    with pytest.raises((ValueError, ImproperlyConfigured), match="must be True or False, without quotes"):
        make(f"replidict://{tmp_path}?share=false")


@pytest.mark.parametrize(
    ("rest", "why"),
    [
        ("#HIDDEN?timeout=1", "everything from # on would be ignored"),
        ("?secret=a#HIDDEN", "write %23"),
        ("?secret=a+HIDDEN", "read as a space"),
        ("?secret=%ffHIDDEN", "write %25"),
        ("?secret=a&HIDDEN", "an & in its secret"),
        ("?secret=HIDDEN&secret=b", "secret= is repeated"),
        ("?peers=a:1&peers=b:1", "separate the addresses with commas"),
        ("?discover=a:1&discover=b:1", "separate the addresses with commas"),
        ("?timeout=1&timeout=", "timeout= is repeated"),
        ("?token_file=", "token_file has no value"),
        ("?insecure", "insecure has no value"),
        ("?tokenfile=", "perhaps for token_file="),
        ("?path=/e", "takes no path="),
        ("?prefix=a/?ttl=5", "ttl= would be a part of what precedes it"),
        ("&ttl=5", "ttl= would be a part of what precedes it"),
        ("?archive=old?ttl=5", "ttl= would be a part of what precedes it"),
    ],
)
def test_a_mistake_in_a_url_is_refused(rest, why):
    """The error says what to write instead, and shows no secret."""
    with pytest.raises(ValueError, match=why) as caught:
        parse_url("replidict:///d" + rest.replace("HIDDEN", HIDDEN))
    assert HIDDEN not in str(caught.value)


def test_a_correct_url_is_read_in_full_without_a_warning():
    """A correct URL causes no warning, even with escaped characters, settings that may be repeated, and an archive URL
    that has its own query."""
    found = parse_url("replidict:///c%23+?secret=a%2Bb%23&copy=a/&copy=b/&ttl=1&ttl=1&archive=s3://b/d?timeout=5")
    assert found == {"path": "/c#+", "secret": "a+b#", "copy": ["a/", "b/"], "ttl": 1, "archive": "s3://b/d?timeout=5"}


@pytest.mark.parametrize("adapter", [ReplidictCache, ReplidictStore, ReplidictJobStore, ReplidictStorage])
def test_the_settings_of_each_adapter_are_known(adapter):
    """`NAMES` includes every adapter's settings. Otherwise, a command would warn of a valid URL of that adapter."""
    assert signature(adapter).parameters.keys() - NAMES <= {"d", "uri", "wrap_exceptions", "arguments"}


def test_connect_refuses_a_url_without_repeating_it():
    """`ReplicatedDict.connect` refuses a URL, which only adapters and commands take, and the error doesn't show its
    token."""
    with pytest.raises(ValueError, match="it is a URL") as caught:
        ReplicatedDict.connect(f"replidict://?connect=127.0.0.1:1&token={HIDDEN}")
    assert HIDDEN not in str(caught.value)


def test_the_dict_itself_warns_of_a_url(tmp_path, monkeypatch):
    """`ReplicatedDict` takes no URL, so it warns that it would use one as the name of a directory."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserWarning, match="a URL is treated as the name of a directory"):
        ReplicatedDict("replidict:///data")


@pytest.mark.parametrize(
    "line",
    [
        "ReplidictCache('replidict://?connect=127.0.0.1:1&prefix=a/&secret=HIDDEN', prefix='b/')",
        "ReplicatedDict('replidict:///data?secret=HIDDEN').close()",
    ],
)
def test_a_warning_does_not_print_a_line_with_credentials(tmp_path, monkeypatch, line):
    """Python prints the line that a warning points at, which may contain a secret. So these warnings point elsewhere,
    and only name the program's file and line number."""
    monkeypatch.chdir(tmp_path)
    program = tmp_path / "program.py"
    program.write_text(line.replace("HIDDEN", HIDDEN))
    with pytest.warns(UserWarning, match=r"program\.py, line 1") as caught:
        runpy.run_path(str(program), globals())
    assert str(program) not in [each.filename for each in caught]


def test_a_url_and_a_directory_name_the_same_dict(tmp_path):
    """Adapters that are given a URL with their own settings use the same dict as one that is given the plain
    directory."""
    url = f"replidict://{tmp_path}?share=false&pickle=true&prefix="
    django.ReplidictCache(url + "a/", {}).set("key", print, None)
    ReplidictCache(url + "b/&default_timeout=0").set("key", print)
    assert list(ReplidictCache(path=tmp_path, share=False)._opener()) == ["a/pickle/:1:key", "b/RedisSerializer/key"]


def test_adapters_with_one_file_share_a_dict_and_keep_their_timeouts(tmp_path):
    """Adapters with the same credentials file share one copy of the dict, and each keeps its own timeout. The file is
    read on first use, so an application's settings can be loaded without it."""
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        for name, text in {"secret": SECRET, "token": node.create_token("all", write="")}.items():
            url = f"replidict://?connect={node.status().address}&{name}_file={tmp_path / name}&timeout="
            storage = ReplidictStorage(url + "50")
            cache = ReplidictCache(url + "50")
            other_cache = ReplidictCache(url + "40")
            with pytest.raises(SecurityError, match=f"`{name}_file`: can't read {tmp_path}"):
                cache.get("key")
            (tmp_path / name).write_text(text + "\n")
            assert storage.incr(name, 60) == cache.inc(name) == other_cache.get(name) == 1
            cores = [each._opener()._core for each in (cache, other_cache, storage)]
            assert [core.timeout for core in cores[:2]] == [50, 40] and len({core.copy for core in cores}) == 1
        close_all()


@pytest.mark.parametrize("setting", ["timeout=5000", "max_bytes=512", "history_bytes=64"])
def test_a_number_that_seems_to_lack_its_unit_is_warned_of(setting):
    """In a URL, a number without a unit that is implausible as seconds or bytes causes a warning."""
    with pytest.warns(UserWarning, match=f"{setting} is read as"):
        parse_url(f"replidict:///shop?{setting}")
