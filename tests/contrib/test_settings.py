"""The URL that all adapters accept, and the files with credentials. `test_tokens.py` connects each adapter by URL."""

import asyncio
import re
import runpy
import socket
from dataclasses import asdict
from datetime import timedelta
from inspect import signature
from itertools import product
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlencode

import click
import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured as WrongBeat
from django.core.exceptions import ImproperlyConfigured
from tooz import ToozError
from tooz.coordination import get_coordinator

from replidict import Options, ReplicatedDict, ReplidictError, SecurityError
from replidict.cli.main import main
from replidict.contrib import django
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.celery.backend import ReplidictBackend
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage
from replidict.contrib.opened import close_all, open_dict
from replidict.contrib.patroni_config import Section
from replidict.contrib.settings import ADAPTER_SETTINGS, ALL_SETTINGS, read_file, settings_of, with_files
from replidict.security.tokens import new_token
from tests.support.adapters import close_dicts as close_dicts
from tests.support.clusters import QUICK, cluster, free_addresses
from tests.support.command import run
from tests.support.error_reports import reports_of
from tests.support.wire import SECRET

HIDDEN = new_token()

REFUSALS = (TypeError, ValueError, ImproperlyConfigured, WrongBeat, ToozError)


def broker(url, **conf):
    Celery(
        set_as_current=False, broker=url.replace(":data", f"://{Path.cwd()}/data"), changes=conf
    ).connection().transport.establish_connection()


def without_credentials(url):
    """Return a URL without its `secret=` or `token=`, which Celery would show, and that setting."""
    if match := re.search(r"&(secret|token)=(\w+)(?=&|$)", url):
        return url.replace(match[0], ""), {match[1]: match[2]}
    return url, {}


def backend(url, **conf):
    url, credentials = without_credentials(url.replace(":data", f"://{Path.cwd()}/data"))
    for name, value in credentials.items():
        url = url.replace("://", f"://{name}:{value}@", 1)
    return ReplidictBackend(Celery(set_as_current=False, changes=conf), url=url)


def beat(url, **more):
    url, credentials = without_credentials(url)
    more |= credentials
    return Scheduler(Celery(set_as_current=False, changes={"beat_replidict": {"path": url, **more}}))


def patroni(url, **more):
    section = Section.parse({"data_dir": url, **more})
    section.check()
    return section


ADAPTERS = {
    "Django": lambda url, **more: django.ReplidictCache(url, {"OPTIONS": more}),
    "cachelib": lambda url, **more: ReplidictCache(path=url, **more),
    "py-key-value": lambda url, **more: ReplidictStore(path=url, **more),
    "APScheduler": lambda url, **more: ReplidictJobStore(path=url, **more),
    "limits": ReplidictStorage,
    "limits.aio": AsyncReplidictStorage,
    "tooz": lambda url, **more: get_coordinator(url, b"member", **more).start(),
    "Patroni": patroni,
    "beat": beat,
    "Celery's broker": broker,
    "Celery's backend": backend,
}


def settings_in(url, **arguments):
    return settings_of(url, arguments, ADAPTER_SETTINGS)


def test_a_url_is_converted():
    """The path is decoded, and each setting is converted to its type."""
    found = settings_in("replidict:///a%20b?peers=&pickle=false&timeout=1.5&copy=a/,b/&secret_file=x&secret_file=y")
    expected = {"peers": [], "pickle": False, "timeout": 1.5, "copy": ["a/", "b/"], "secret_file": ["x", "y"]}
    assert found == {"path": "/a b", **expected}


@pytest.mark.parametrize("name", ["secret", "token"])
def test_credentials_may_precede_the_path(name):
    """That is where frameworks look for a password to mask. A + stays a + there."""
    assert settings_in(f"replidict://{name}:a+b%2F=&[@:@/shop") == {"path": "/shop", name: "a+b/=&[@:"}
    for slash in ("", "/"):
        assert settings_in(f"replidict://{name}:a@{slash}?connect=a:1") == {"path": None, name: "a", "connect": "a:1"}


def test_a_url_takes_every_option():
    """Every field of `Options` can be given in a URL, also to Patroni. Sizes and durations may have units."""
    wanted = Options(lease_reads=True, switch_interval=None, max_value_bytes=16 << 20, archive_retain=5400)
    query = urlencode(asdict(wanted) | {"max_value_bytes": "16MiB", "archive_retain": "1h30m"})
    url = f"replidict://?connect=127.0.0.1:1&{query}"
    assert with_files(settings_in(url))["options"] == Section.parse({"data_dir": url}).arguments()["options"] == wanted
    assert settings_in("replidict:///d?timeout=2m")["timeout"] == 120


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("redis://:HIDDEN@127.0.0.1/0", "neither a directory"),
        ("ADDRESS", "neither a directory"),
        ("replidict://HIDDEN@ADDRESS", "give one of these"),
        ("replidict://connect=ADDRESS&token=HIDDEN", "give one of these"),
        ("replidict://secret:a/HIDDEN@/?connect=ADDRESS", "%2F for a /"),
        ("replidict://secret:@/?connect=ADDRESS", "secret has no value"),
        ("replidict://secret:HIDDEN@ADDRESS", "give one of these"),
        ("replidict://?connect=&token=HIDDEN", "connect has no value"),
        ("replidict://?token=HIDDEN", "doesn't say where"),
        ("replidict://?connect=ADDRESS&pickle=maybe", "pickle"),
        ("replidict://?connect=ADDRESS&heartbeat=soon", "heartbeat: 'soon' is not a duration"),
        ("replidict://?connect=ADDRESS&tokn=HIDDEN", "tokn"),
        ("replidict://?connect=ADDRESS&token_file=HIDDEN", "not the token itself"),
        ("replidict://?connect=ADDRESS&token=HIDDEN&token_file=file", "not both"),
    ],
)
def test_a_wrong_url_is_refused(url, why, tmp_path, monkeypatch):
    """A wrong URL doesn't become a folder, and the error doesn't show its credentials."""
    monkeypatch.chdir(tmp_path)
    for name in ("Django", "cachelib", "py-key-value", "APScheduler", "beat", "Patroni"):
        with pytest.raises(REFUSALS, match=why) as caught:
            ADAPTERS[name](url.replace("HIDDEN", HIDDEN).replace("ADDRESS", free_addresses(1)[0]))
        assert HIDDEN not in str(caught.value)
    assert not list(tmp_path.iterdir())


@pytest.fixture
def opens_nothing(tmp_path, monkeypatch):
    """Fails if the test creates a file in its working directory, or opens a port."""
    monkeypatch.chdir(tmp_path)
    bind = Mock(side_effect=AssertionError("a port was opened"))
    monkeypatch.setattr(socket.socket, "bind", bind)
    yield
    assert not bind.called and not list(tmp_path.iterdir())


MEMBER = "replidict:data?address=127.0.0.1:7400&peers=&secret=HIDDEN&voter=true"

WRONG_URLS = {
    "unknown": (f"{MEMBER}&discovr=127.0.0.1:7400", "discovr"),
    "unknown and empty": (f"{MEMBER}&discovr=", "discovr"),
    "repeated": (f"{MEMBER}&address=127.0.0.1:7401", "address"),
    "repeated secret": (f"{MEMBER}&secret=another-secret", "secret"),
    "empty": (f"{MEMBER}&archive=", "archive"),
    "empty prefix": (f"{MEMBER}&prefix=", "prefix"),
    "empty file": ("replidict:data?address=127.0.0.1:7400&peers=&secret_file=", "secret_file"),
    "in the path": (MEMBER.replace("?", "&"), "address"),
    "in a value": (f"{MEMBER}?zone=a", "zone"),
    "no & before the members": ("replidict:data?zone=ajoin=127.0.0.1:7401", "join would be a part"),
    "no & before the archive": ("replidict:data?timeout=5archive=memory://u:HIDDEN@a", "archive would be a part"),
    "no & before the token": ("replidict:data?archive=memory://a?token=rdt_HIDDEN", "token would be a part"),
    "no & before the secret": ("replidict:data?timeout=5secret=HIDDEN", "secret would be a part"),
}


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("mistake", WRONG_URLS)
def test_each_adapter_refuses_a_wrong_setting_in_its_url(adapter, mistake, opens_nothing):
    """The error names the setting, and no report of it has the secret."""
    url, name = WRONG_URLS[mistake]
    if (adapter, mistake) == ("Celery's backend", "no & before the token"):
        name = "credentials in the query"  # it looks like an option of the archive
    with pytest.raises(REFUSALS, match=name) as caught:
        ADAPTERS[adapter](url.replace("HIDDEN", HIDDEN))
    assert not [reporter for reporter, text in reports_of(caught.value).items() if HIDDEN in text]


@pytest.mark.parametrize("mistake", WRONG_URLS)
def test_the_command_refuses_a_wrong_setting_in_a_url(mistake, opens_nothing):
    """The command reads the URL of any adapter with the same parser."""
    url, name = WRONG_URLS[mistake]
    done = run(url.replace("HIDDEN", HIDDEN), "set", "key", "value")
    assert done.exit_code == 2 and name in done.stderr and HIDDEN not in done.stderr


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("replidict://?connect=127.0.0.1:7400&secret=HIDDEN&zone=a", "zone"),
        (MEMBER.replace("secret", "token"), "token"),
        (f"{MEMBER}&FOREIGN=1", "FOREIGN"),
    ],
)
def test_each_adapter_refuses_a_misplaced_setting(adapter, url, name, opens_nothing):
    """A setting may be known, but belong to a node, to a connected process, or to another adapter."""
    foreign = "leader" if adapter == "Django" else "MAX_ENTRIES"
    with pytest.raises(REFUSALS, match=name.replace("FOREIGN", foreign)) as caught:
        ADAPTERS[adapter](url.replace("HIDDEN", HIDDEN).replace("FOREIGN", foreign))
    assert not [reporter for reporter, text in reports_of(caught.value).items() if HIDDEN in text]


@pytest.mark.parametrize("adapter", [name for name in ADAPTERS if not name.startswith("Celery")])
@pytest.mark.parametrize("setting", [{"discovr": "a:1"}, {"address": "127.0.0.1:7401"}, {"zone": ""}])
def test_each_adapter_refuses_a_wrong_argument(adapter, setting, opens_nothing):
    """An argument is unknown, empty, or differs from the same setting in the URL."""
    with pytest.raises(REFUSALS, match=next(iter(setting))) as caught:
        ADAPTERS[adapter](MEMBER.replace("HIDDEN", HIDDEN), **setting)
    assert not [reporter for reporter, text in reports_of(caught.value).items() if HIDDEN in text]


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: django.ReplidictCache("data", {"OPTIONS": {"path": "there"}}), "path is given twice"),
        (lambda: django.ReplidictCache("data", {"TIMEOUT": 1, "timeout": 2}), "TIMEOUT is given twice"),
        (lambda: django.ReplidictCache("data", {"secret": SECRET}), "no setting 'secret'"),
        (lambda: django.ReplidictCache("data", {"OPTIONS": {"KEY_PREFIX": "a"}}), "'KEY_PREFIX' is unknown"),
        (lambda: django.ReplidictCache("", {}), "the location is empty"),
        (lambda: django.ReplidictCache(":memory:", {}), "always on disk"),
        (lambda: django.ReplidictCache("data", {"TIMEOUT": "1h"}), "TIMEOUT='1h': must be a number"),
        (lambda: django.ReplidictCache("data", {"OPTIONS": {"MAX_ENTRIES": "10k"}}), "must be a whole number"),
        (lambda: ReplidictCache(path="data", linearizable=0), "must be True or False"),
        (lambda: ReplidictCache(path=""), "the location is empty"),
        (lambda: ReplidictCache("replidict:data?prefix=a/", prefix="b/"), "prefix is given twice"),
        (lambda: ReplidictStore(path="data", heartbeat=0.02, options=Options(heartbeat=0.01)), "heartbeat is given"),
        (lambda: Section.parse({"data_dir": "data", "secret_file": ""}), "secret_file is empty"),
        (lambda: broker("replidict:data", broker_vhost="shop"), "broker_vhost doesn't keep applications apart"),
        (lambda: backend("replidict:data", redis_db=2), "redis_db doesn't keep applications apart"),
        (lambda: broker("replidict:data", broker_transport_options={"secret_file": "a"}), "option 'secret_file'"),
        (lambda: backend("replidict:data", result_backend_transport_options={"prefix": "a/"}), "option 'prefix'"),
    ],
)
def test_no_setting_of_a_framework_is_dropped(make, why, opens_nothing):
    """Each framework has further places for settings, in which one could get lost."""
    with pytest.raises(REFUSALS, match=why):
        make()


@pytest.mark.parametrize("location", ["data?share=false&secret=HIDDEN", "'replidict:data?secret=HIDDEN'"])
@pytest.mark.parametrize("adapter", ["Django", "cachelib", "py-key-value", "limits", "Patroni", "no adapter"])
def test_settings_do_not_become_the_name_of_a_directory(adapter, location, opens_nothing):
    """The URL has lost its scheme, or kept its quotes. The node would be alone, and have no secret."""
    make = ADAPTERS.get(adapter, ReplicatedDict)
    with pytest.raises(REFUSALS, match="contains settings") as caught:
        make(location.replace("HIDDEN", HIDDEN))
    assert not [reporter for reporter, text in reports_of(caught.value).items() if HIDDEN in text]


def test_a_dict_in_a_directory_that_is_named_like_settings_still_opens(tmp_path):
    """Earlier releases have created such directories."""
    with ReplicatedDict(tmp_path / "data", options=QUICK) as d:
        d["key"] = 1
    path = (tmp_path / "data").rename(tmp_path / "R&D=1")
    for location in (str(path), f"replidict:{path}"):
        with ReplicatedDict(settings_in(location)["path"], options=QUICK) as d:
            assert d["key"] == 1


@pytest.mark.parametrize(
    ("adapter", "name", "value"),
    [
        *((adapter, "pickle", False) for adapter in ("cachelib", "APScheduler")),
        *((adapter, "linearizable", True) for adapter in ("cachelib", "py-key-value", "limits", "limits.aio")),
    ],
)
def test_a_url_does_not_override_a_safe_argument(adapter, name, value, opens_nothing):
    """The argument counts, although it only asks for what the adapter does by default."""
    with pytest.raises(ValueError, match=f"{name} is given twice"):
        ADAPTERS[adapter](f"replidict:data?share=false&{name}={not value}", **{name: value})


@pytest.mark.parametrize(
    ("setting", "same", "other"),
    [
        ("secret_file=s", "s", "t"),
        ("secret_file=s&secret_file=t", ("s", Path("t")), ("t", "s")),
        ("token_file=./t", Path("t"), Path("s")),
        ("archive=old", Path("old"), Path("new")),
        ("secret=12345678", b"12345678", b"87654321"),
        ("peers=", (), ("a:1",)),
        ("discover=a:1,b:1", ["b:1", "a:1"], ["a:1"]),
        ("connect=a:1,b:1", ("a:1", "b:1"), "a:1"),
        ("copy=a/", ("a/",), True),
        ("max_bytes=1MiB", 2**20, 10**6),
        ("pickle=true", "true", "false"),
        ("pickle=false", "false", "true"),
        ("ttl=1m", timedelta(minutes=1), timedelta(seconds=1)),
    ],
)
def test_a_setting_may_be_given_twice_with_the_same_value(setting, same, other):
    """It doesn't matter how the value is written."""
    url = f"replidict:data?{setting}"
    name = setting.partition("=")[0]
    assert settings_in(url, **{name: same}) == settings_in(url)
    with pytest.raises(ValueError, match=f"{name} is given twice"):
        settings_in(url, **{name: other})


def test_a_prefix_to_copy_may_look_like_a_boolean():
    """The error for `copy=no` recommends the comma."""
    assert settings_in("replidict:data?copy=no,")["copy"] == ["no"]


@pytest.mark.parametrize(("text", "value"), [("True", True), ("on", True), ("1", True), ("no", False), ("0", False)])
def test_every_boolean_takes_the_same_words(text, value):
    """That goes for an adapter's settings, the dict's arguments and its options."""
    names = ("pickle", "share", "lease_reads")
    found = settings_in("replidict:data?" + urlencode(dict.fromkeys(names, text)))
    assert all(found[name] is value for name in names)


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
        ("?secret=a&HIDDEN", "For an & in a secret"),
        ("?secret=HIDDEN&secret=b", "secret is repeated"),
        ("?peers=a:1&peers=b:1", "separate the addresses with commas"),
        ("?discover=a:1&discover=b:1", "separate the addresses with commas"),
        ("?timeout=1&timeout=", "timeout has no value"),
        ("?token_file=", "token_file has no value"),
        ("?insecure", "insecure has no value"),
        ("?tokenfile=", "'tokenfile' is unknown"),
        ("?HIDDEN", "setting number 1 of the URL is unknown"),
        ("?secret=a&b=HIDDEN", "setting number 2 of the URL is unknown"),
        ("?prefix=a/token=HIDDEN", "token would be a part of what precedes it"),
        ("?zone=asecret=HIDDEN", "secret would be a part of what precedes it"),
        ("?copy=a/,bsecret=HIDDEN", "secret would be a part of what precedes it"),
        ("?voter_count=3%26secret=HIDDEN", "secret would be a part of what precedes it"),
        ("&secrt=HIDDEN", "contains settings"),
        ("?copy=no", "could be a boolean or a prefix"),
        ("?copy=1", "could be a boolean or a prefix"),
        ("?copy=true&copy=a/", "copy is repeated"),
        ("?path=/e", "takes no path="),
        ("?prefix=a/?ttl=5", "ttl would be a part of what precedes it"),
        ("&ttl=5", "ttl would be a part of what precedes it"),
        ("?archive=old?ttl=5", "ttl would be a part of what precedes it"),
    ],
)
def test_a_mistake_in_a_url_is_refused(rest, why):
    """The error says what to write instead, and shows no secret."""
    with pytest.raises(ValueError, match=why) as caught:
        settings_in("replidict:///d" + rest.replace("HIDDEN", HIDDEN))
    assert HIDDEN not in str(caught.value)


def test_a_correct_url_is_read_in_full_without_a_warning():
    """A correct URL causes no warning, even with escaped characters, settings that may be repeated, and an archive URL
    that has its own query."""
    found = settings_in("replidict:///c%23+?secret=a%2Bb%23&copy=a/&copy=b/&ttl=1&ttl=1&archive=s3://b/d?timeout=5")
    assert found == {"path": "/c#+", "secret": "a+b#", "copy": ["a/", "b/"], "ttl": 1, "archive": "s3://b/d?timeout=5"}


@pytest.mark.parametrize("adapter", [ReplidictCache, ReplidictStore, ReplidictJobStore, ReplidictStorage])
def test_the_settings_of_each_adapter_are_known(adapter):
    """`ALL_SETTINGS` has every adapter's settings. Otherwise, a command would refuse a valid URL of that adapter."""
    only_arguments = {"d", "uri", "wrap_exceptions", "ignore_delete_many_errors", "arguments"}
    assert signature(adapter).parameters.keys() - ALL_SETTINGS <= only_arguments


def test_connect_refuses_a_url_without_repeating_it():
    """`ReplicatedDict.connect` refuses a URL, which only adapters and commands take, and the error doesn't show its
    token."""
    with pytest.raises(ValueError, match="it is a URL") as caught:
        ReplicatedDict.connect(f"replidict://?connect=127.0.0.1:1&token={HIDDEN}")
    assert HIDDEN not in str(caught.value)


URLS_WITH_CREDENTIALS = [
    "replidict://secret:HIDDEN@/?connect=ADDRESS",
    "replidict://token:HIDDEN@/?connect=ADDRESS",
    "replidict://?connect=ADDRESS&secret=HIDDEN",
    "replidict://?connect=ADDRESS&token=HIDDEN",
    "replidict://secret:HIDDEN/x@/?connect=ADDRESS",
    "replidict://secret:HIDDEN?connect=ADDRESS",
    "replidict://HIDDEN@ADDRESS",
    "replidict://?connect=ADDRESS&archive=memory://ann:HIDDEN@bucket/dict",
    "memory://ann:HIDDEN@bucket/dict",
    "memory://bucket/dict?password=HIDDEN",
]

IN_PLACE_OF_A_FILE = [
    "keys --secret-file HIDDEN",
    "keys --token-file HIDDEN",
    "keys --cert public.pem --ca public.pem --cert-key HIDDEN",
    "keys --node replidict://?connect=ADDRESS&secret_file=HIDDEN",
    "keys --node replidict://?connect=ADDRESS&token_file=HIDDEN",
    "serve --data new --bootstrap --addr 127.0.0.1:0 --http 127.0.0.1:0 --http-token-file HIDDEN",
]

FIRST_USE = {
    "Django": lambda cache: cache.get("key"),
    "cachelib": lambda cache: cache.get("key"),
    "py-key-value": lambda store: asyncio.run(store.get("key")),
    "APScheduler": lambda store: store.get_all_jobs(),
    "limits": lambda storage: storage.get("key"),
    "limits.aio": lambda storage: asyncio.run(storage.get("key")),
    "Patroni": lambda section: open_dict(**section.arguments()),
    "beat": lambda scheduler: scheduler._dict(),
    "Celery's backend": lambda backend: backend.get("key"),
}
"""How to make the adapters connect that don't do so at once."""


def command_lines(command, words, url):
    """Yield command lines that have the URL as each option and argument of each command, and as a word too many.
    Of the options that commands share with `status`, the others get only `--node`."""
    if isinstance(command, click.Group):
        yield [*words, url]
        for name, each in command.commands.items():
            yield from command_lines(each, [*words, name], url)
        return
    takes_value = [each for each in command.params if not getattr(each, "is_flag", False)]
    shared = {each.name for each in main.commands["status"].params} - {"node"} if words != ["status"] else set()
    for chosen in [*(each for each in takes_value if each.name not in shared), None]:
        line = [*words]
        for each in takes_value:
            is_option = isinstance(each, click.Option)
            if each is chosen or each.required or not is_option:
                ordinary = {"file": "-", "addr": "127.0.0.1:0", "http": "127.0.0.1:0"}.get(each.name, "1")
                line += [*each.opts[:is_option], url if each is chosen else ordinary]
        yield line if chosen else [*line, url]


@pytest.mark.slow
def test_no_output_shows_credentials(tmp_path, monkeypatch, caplog):
    """Each adapter and command gets credentials that the node refuses: in each place for them, in a mistyped URL, in
    place of their file, and in place of each other argument. No error, error report or log has a part of them."""
    monkeypatch.chdir(tmp_path)
    key = HIDDEN.rpartition("_")[2]  # a token's id is public
    outputs = {}
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        address = node.status().address
        urls = [url.replace("HIDDEN", HIDDEN).replace("ADDRESS", address) for url in URLS_WITH_CREDENTIALS]
        places = [(url, {}) for url in urls]
        places += [(f"replidict://?connect={address}", {name: HIDDEN}) for name in ("secret", "token")]
        for (name, make), (url, arguments) in product(ADAPTERS.items(), places):
            is_celery = name.startswith("Celery")
            if (is_celery and arguments) or ((is_celery or name == "tooz") and url.startswith("memory:")):
                continue  # their frameworks never pass that on
            with pytest.raises((*REFUSALS, ReplidictError, ConnectionError)) as caught:
                FIRST_USE.get(name, repr)(make(url, **arguments))
            outputs[name, url, *arguments] = str(reports_of(caught.value))
        for url in urls:
            for line in command_lines(main, [], url):
                outputs[*line] = run(address, *line, given=b"").output
        for variable in ("REPLIDICT_SECRET", "REPLIDICT_TOKEN", "REPLIDICT_TOKEN_FILE"):
            outputs[variable] = run(address, "keys", **{variable: HIDDEN}).output
        Path("public.pem").touch()
        for words in IN_PLACE_OF_A_FILE:
            line = words.replace("ADDRESS", address).replace("HIDDEN", f"{key[:8]}/{key[8:]}").split()
            outputs[words] = run(address, *line).output
            assert f"can't read a file in {Path.cwd()}: No such file" in outputs[words]
        close_all()
    outputs["log"] = caplog.text
    assert not {place for place, text in outputs.items() if key[:6] in text or key[-6:] in text}


def test_a_warning_does_not_print_a_line_with_credentials(tmp_path):
    """Python prints the line that a warning points at, which may contain a secret. So such a warning points elsewhere,
    and only names the program's file and line number."""
    program = tmp_path / "program.py"
    program.write_text(f"ReplidictCache('replidict://?connect=127.0.0.1:1&copy=a/*&secret={HIDDEN}')")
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
            with pytest.raises(SecurityError, match=f"`{name}_file`: can't read a file in {tmp_path}"):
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
        settings_in(f"replidict:///shop?{setting}")


def test_a_missing_file_under_the_home_directory_is_reported_there(tmp_path, monkeypatch):
    """The error names the folder in which the file was expected, not the working directory."""
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(SecurityError, match=f"can't read a file in {tmp_path}:"):
        read_file("~/missing", "secret_file")
