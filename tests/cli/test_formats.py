"""`import` reads a file correctly, or refuses it with the reason."""

import datetime as dt
import io
import json
import math
import pickle
import time
import tracemalloc
from contextlib import closing
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from dotenv import dotenv_values
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.cli.formats.detection import FORMATS, Reading, read_entries
from replidict.cli.formats.exports import BEGIN, END, from_line, line_of
from replidict.cli.formats.input_limits import long_ints, longest_entry
from replidict.cli.formats.source import CHUNK, InvalidFile, read_chunks
from replidict.cli.formats.tagged import from_tagged, to_tagged
from replidict.cli.import_file import Checked
from replidict.fsm.values.codec import decode, encode
from replidict.messages import client_messages as msg
from tests.support.values import exactly_equal, keys, values

LIMITS = msg.LimitsAnswer(1, 1000, 10_000)


def entries_of(data: bytes | str, name: str = "-", file_format: str | None = None, **how: Any):
    file = io.BytesIO(data.encode() if isinstance(data, str) else data)
    return read_entries(read_chunks(file), longest_entry(LIMITS), Reading(name, file_format, **how))


def read(*arguments: Any, **how: Any) -> list[tuple[Any, Any, float | None]]:
    """The keys, values and ttls that `import` would write, in order."""
    with closing(Checked()) as checked, long_ints():
        for _ in checked.add(entries_of(*arguments, **how), "", LIMITS):
            pass
        found = [entry for batch in checked.batches() for entry in batch]
    return [(decode(entry.key), decode(entry.value or b""), entry.ttl) for entry in found]


def read_dict(*arguments, **how):
    return {key: value for key, value, _ in read(*arguments, **how)}


@pytest.mark.slow
@given(values)
def test_every_value_has_a_line(value: Any) -> None:
    """Every value is written as one line of printable ASCII, and read back with the same types."""
    line = json.dumps(to_tagged(value), allow_nan=False)
    assert line.isascii() and line.isprintable()
    assert exactly_equal(from_line(line), value)


def test_json_values_are_written_without_tags() -> None:
    """Values that JSON has are written as plain JSON, for other programs. The others have a tag with their type."""
    plain = {"text": "Grüße\n", "big": 2**70, "list": [1, -0.5, None, True], "$": {"a": {}}, "$date": 1}
    assert to_tagged(plain) is not plain and to_tagged(plain) == plain
    assert to_tagged((1, b"\xff")) == {"$tuple": [1, {"$bytes": "/w=="}]}
    assert to_tagged({"$date": 1}) == {"$dict": [["$date", 1]]}


ttls = st.none() | st.floats(0.001, 1e9)


@pytest.mark.slow
@given(st.dictionaries(keys, st.tuples(values, ttls), max_size=8))
def test_an_export_gives_back_an_equal_dict(entries: dict[Any, tuple[Any, float | None]]) -> None:
    """Keys and values of all types come back, in the same order and with their ttl."""
    encoded = [msg.EncodedEntry(encode(key), encode(value), ttl) for key, (value, ttl) in entries.items()]
    lines = [line_of(entry, time.time() + 3600) for entry in encoded]
    found = read("\n".join([json.dumps(BEGIN), *lines, json.dumps(END)]).encode())
    assert exactly_equal(found, [(key, value, ttl) for key, (value, ttl) in entries.items()])


SETTINGS = '{\n "title": "Grüße",\n "smtp": {"port": 25},\n "big": 9007199254740993\n}\n'
CLEAN = [("title", "Grüße", None), ("smtp", {"port": 25}, None), ("big", 9007199254740993, None)]


@pytest.mark.parametrize(
    "data",
    [
        SETTINGS.encode(),
        SETTINGS.encode("utf-8-sig"),
        SETTINGS.encode("utf-16"),
        SETTINGS.encode("utf-16-le"),
        SETTINGS.replace("\n", "\r\n").encode("utf-16-be"),
        SETTINGS.replace("\n", "\r").encode(),
        '{"title": "Grüße", "smtp": {"port": 25}}\n\n{"big": 9007199254740993}'.encode(),
    ],
)
def test_settings_as_they_are_saved(data: bytes) -> None:
    """A settings file has the same keys and values, however editors, shells and Windows save it."""
    assert read(data) == CLEAN


def test_toml_as_windows_saves_it() -> None:
    """A TOML file may have a byte order mark and CR LF, and its suffix may be in capitals."""
    data = 'title = "Grüße"\r\nsmtp.port = 25\r\nbig = 9007199254740993'.encode("utf-8-sig")
    assert read(data, "APP.TOML") == CLEAN


@pytest.mark.slow
def test_many_objects_take_linear_time() -> None:
    """A file with 100,000 objects, one on each line, is read in about a second, not in half a minute."""
    data = b"".join(b'{"%d": 1}\n' % number for number in range(100_000))
    began = time.thread_time()
    assert [entry.line for entry in entries_of(data)] == [*range(1, 100_001)]
    assert time.thread_time() - began < 10


def test_values_that_json_has_no_name_for() -> None:
    """`import` reads NaN and infinity as Python writes them in JSON, and the dates and floats of TOML."""
    assert exactly_equal(read(b'{"a": NaN, "b": -Infinity}'), [("a", math.nan, None), ("b", -math.inf, None)])
    assert read(b"a = inf\nb = 2026-12-24", "a.toml") == [("a", math.inf, None), ("b", dt.date(2026, 12, 24), None)]
    assert read(b"a = 1_000.0e20\nb = 1e23", "a.toml") == [("a", 1e23, None), ("b", 1e23, None)]


EXPORT = '{"replidict_export": 1}\n{"key": "a", "value": 1}\n%s\n{"replidict_export": "end"}\n'


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "it is empty"),
        ('{"a": 1,\n"title": "Grüße"}'.encode("cp1252"), "line 2: .* is not UTF-8: save the file as UTF-8"),
        (SETTINGS.encode("utf-16")[:-1], "save the file as UTF-8"),
        (pickle.dumps({"a": 1}), "the file is binary"),
        ('{"a": 1,\n "b": {"c": 1,\n "c": 2}}', "^the key 'c' occurs twice in one object"),
        ('{"a": 1}\n{"b": 1}\n{"a": 2}', "line 3: duplicate key 'a', first used on line 1$"),
        ('{"id": 1}\n{"a": 1, "id": 2}', "line 2: duplicate key 'id', first used on line 1$"),
        ('{"a": 1,\n "b": 1e999}', "^line 2: a number is too large for a float"),
        ('{"a": 1}\n{"b": 1e999}', "^line 2: a number is too large for a float"),
        ('{"a": 9007199254740993.0}', "a number can't be stored exactly as a float"),
        ('{"a": 1e-400}', "a number can't be stored exactly as a float"),
        ('{"a": 1,\n "b": [2,]}', "line 2: .* no comma before a closing bracket"),
        ('{"a": 1,\n "b" 2}', "line 2: it is not valid JSON. Expecting ':' delimiter: column 6"),
        ('{"a": 1}\n[2]', "line 2: it is not a JSON object"),
        ('{"a": ' + "[" * 100_000, "it is nested too deeply"),
        ('{"a": ' + "[" * 99 + "]" * 99 + "}", "line 1: 'a': can't store the part at .*: it is nested more than"),
        ("a: 1\nb: 2", "line 1: it is not valid JSON.* pass --format"),
        ('[{"a": 1}]', "is not a JSON object.* pass --key FIELD$"),
        ('\n// settings\n{"a": 1}', "line 2: .*column 1. JSON has no comments"),
        ('{"a": "' + "x" * 20_000 + '"}', "line 1: 'a': the value has 20,003 bytes, and the node takes 10,000"),
        (EXPORT % '{"key": "a", "value": 2}', "line 3: duplicate key 'a', first used on line 2"),
        (
            EXPORT % '{"key": 1, "value": 2}\n{"key": 1.0, "value": 2}',
            "line 4: duplicate key 1.0, first used on line 3",
        ),
        (EXPORT % "[0]", "line 3: it is not a JSON object$"),
        ("\n".join(sorted((EXPORT % '{"key": "b", "value": 1}').splitlines())), "line 3: this export was sorted"),
        (EXPORT % '{"key": "b"}', "line 3: an entry must have a key and a value"),
        (EXPORT % '{"key": "b", "value": 1, "ttl": 0}', "line 3: ttl must be a number of seconds above 0"),
        (EXPORT % '{"key": "b", "value": 1, "ttl": 1, "exported_at": NaN}', "line 3: exported_at must be a Unix time"),
        (EXPORT % '{"key": "b", "value": {"$date": "soon"}}', "line 3: a \\$date is invalid"),
        (EXPORT % '{"key": "b", "value": {"$time": 5}}', "line 3: a \\$time is invalid"),
        (EXPORT % '{"key": "b", "value": {"$time": "10:00[No/Where]"}}', "line 3: .* time zone that this machine"),
        (EXPORT % '{"key": "b", "value": {"$colour": "red"}}', "line 3: unknown type \\$colour"),
        (EXPORT % '{"key": [1], "value": 2}', "line 3: .*a key can't hold a list"),
        (EXPORT % '{"key": "b', "line 3: it is not valid JSON. Unterminated string"),
        (EXPORT.replace(": ", ":\n") % "", "line 1: this export was sorted or reformatted"),
        ((EXPORT % "").replace('t": 1', 't": 2'), "line 1: .* or a later release wrote it"),
        ('{"key": 1, "value": 2}\n{"key": 2, "value": 3}', "line 2: duplicate key 'key'"),
        (EXPORT.partition("%")[0], "line 2: the end of the export is missing"),
        (EXPORT.partition("%")[0] + EXPORT % "", "line 3: the end of the export before this line is missing"),
        (json.dumps(BEGIN) + "\n" + EXPORT % "", "line 2: the end of the export before this line is missing"),
    ],
)
def test_an_invalid_file(text: str | bytes, why: str) -> None:
    """A file that can't be read without guessing is refused, and the error names the line and the cause."""
    with pytest.raises(InvalidFile, match=why):
        read(text if isinstance(text, bytes) else text.encode())


def test_keys_that_are_equal_only_by_chance() -> None:
    """Different keys with the same hash are not duplicates."""
    assert hash(-1) == hash(-2)
    export = EXPORT % '{"key": -1, "value": 1}\n{"key": -2, "value": 2}'
    assert [key for key, _, _ in read(export.encode())] == ["a", -1, -2]


def test_exports_can_be_filtered_and_joined() -> None:
    """Exports that were processed with `grep`, `jq` or `cat` can still be imported."""
    other = (EXPORT % '{"key":"c","value":3}').replace('"a"', '"b"').replace(": ", ":")
    assert [key for key, _, _ in read((EXPORT % "" + other).encode())] == ["a", "b", "c"]


def test_a_long_string_takes_little_memory() -> None:
    """Reading a settings file takes a few times its size, also if it consists of one string."""
    text = json.dumps({"a": "\n" * 500_000}).encode()
    tracemalloc.start()
    try:
        assert len(list(entries_of(text))) == 1
        assert tracemalloc.get_traced_memory()[1] < 15 * len(text)
    finally:
        tracemalloc.stop()


def test_lines_and_characters_that_span_chunks():
    """An export is read correctly wherever a chunk of the file ends, even within a character or between CR and LF."""
    export = (EXPORT % '{"key": "ü😀", "value": 2}').replace("\n", "\r\n").encode()
    for offset in range(30, len(export) + 1):
        padded = export.replace(b"\n", b"\n" + b" " * (CHUNK - offset), 1)
        assert read_dict(padded) == {"a": 1, "ü😀": 2}


def test_exports_with_byte_order_marks_can_be_joined():
    assert read_dict((EXPORT % "").encode("utf-8-sig") + (EXPORT % "").replace('"a"', '"b"').encode("utf-8-sig")) == {
        "a": 1,
        "b": 1,
    }


@pytest.mark.parametrize(
    "content", ['"$tuple": "abc"', '"$set": {"a": 1}', '"$dict": ["ab"]', '"$dict": [[1, 2], [1, 3]]']
)
def test_a_container_is_not_made_from_something_else(content):
    with pytest.raises(InvalidFile, match=r"line 3: .* is invalid: "):
        read(EXPORT % f'{{"key": "b", "value": {{{content}}}}}')


# -- times -------------------------------------------------------------------------------------------------------------


def read_time(text, tag="$datetime"):
    return read_dict(EXPORT % json.dumps({"key": "at", "value": {tag: text}}))["at"]


@pytest.mark.parametrize(
    ("text", "local"),
    [
        ("2026-07-01T12:00:00Z", "2026-07-01T14:00:00+02:00"),
        ("2026-07-01T12:00:00-00:00", "2026-07-01T14:00:00+02:00"),
        ("2026-07-01T12:00:00", "2026-07-01T12:00:00+02:00"),
        ("2026-10-25T02:30:00+02:00", "2026-10-25T02:30:00+02:00"),
        ("2026-10-25T02:30:00+01:00", "2026-10-25T02:30:00+01:00"),
    ],
)
def test_a_time_with_a_zone_keeps_its_instant(text, local):
    """A time with a zone name is imported as the instant that its offset gives, also in the hour that occurs twice.
    Without an offset, it is local time in that zone."""
    found = read_time(f"{text}[Europe/Berlin]")
    assert found.isoformat() == local and found.tzinfo is ZoneInfo("Europe/Berlin")


@pytest.mark.parametrize(("tag", "text"), [("$datetime", "2026-07-01T12:00:00+05:00"), ("$time", "12:00:00+05:00")])
def test_an_offset_that_contradicts_the_zone(tag, text):
    with pytest.raises(InvalidFile, match="its offset does not match its zone"):
        read_time(f"{text}[Europe/Berlin]", tag)


def test_a_repeated_hour_is_exported_exactly():
    """A datetime in the second occurrence of a repeated hour comes back as that occurrence."""
    second = dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    back = from_tagged(to_tagged(second))
    assert (back, back.fold, back.tzinfo) == (second, 1, second.tzinfo)


# -- .env files --------------------------------------------------------------------------------------------------------

DOTENV = r"""
# a comment
PYTHON=3.10
export PHONE=+4930123456
DEBUG = true  # another one
EMPTY=
COLOR=#fff
URL=postgres://app:pa$word@db/shop?a=b#c
WINDOWS=C:\temp\new
SINGLE='${HOME}\n # "x"'
DOUBLE="a\n\"b\" \\ # c" # a comment
KEY="-----BEGIN
END-----"
"""
DOTENV_VALUES = {
    "PYTHON": "3.10", "PHONE": "+4930123456", "DEBUG": "true", "EMPTY": "", "COLOR": "#fff",
    "URL": "postgres://app:pa$word@db/shop?a=b#c", "WINDOWS": r"C:\temp\new", "SINGLE": r'${HOME}\n # "x"',
    "DOUBLE": 'a\n"b" \\ # c', "KEY": "-----BEGIN\nEND-----",
}  # fmt: skip


@pytest.mark.parametrize(
    "name", [".env", "conf/app.env", ".env.local", "app.env.local", "PROD.ENV", "env.production", ".env-ci"]
)
def test_a_dotenv_file(name):
    """`import` reads each value of a .env file as the same string that python-dotenv reads, whatever the file's
    encoding and line endings."""
    assert dotenv_values(stream=io.StringIO(DOTENV), interpolate=False) == DOTENV_VALUES
    for data in (DOTENV, DOTENV.rstrip().encode("utf-8-sig"), DOTENV.replace("\n", "\r\n").encode("utf-16")):
        assert read_dict(data, name) == DOTENV_VALUES


@pytest.mark.slow
@given(
    st.dictionaries(st.from_regex(r"[A-Z_]+", fullmatch=True), st.text(st.characters(min_codepoint=1, codec="utf-8")))
)
def test_any_string_can_be_quoted_in_a_dotenv_file(entries):
    escapes = str.maketrans({"\\": r"\\", '"': r"\"", "$": r"\$", "\r": r"\r"})
    text = "".join(f'{key}="{value.translate(escapes)}"\n' for key, value in entries.items())
    assert read_dict(f"# settings\n{text}", ".env") == entries


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ('A=1\nB="hunter2', "line 2: the value of 'B' has no closing quote"),
        ("A='1\n2'\nB='hunter2's'", "line 3: the value of 'B' continues after its closing quote"),
        ("A=1\nhunter2", "line 2: .* NAME=value"),
        ("A=hunter2${HOME}", "line 1: the value of 'A' refers to a variable"),
        ('A=1\nB="$A/hunter2"', "line 2: the value of 'B' refers to a variable"),
        ("A=1\n\nA=hunter2", "line 3: duplicate key 'A', first used on line 1"),
    ],
)
def test_an_invalid_dotenv_file(text, why):
    """An invalid .env file is refused. The error names the line, but not the value, which may be a secret."""
    with pytest.raises(InvalidFile, match=why) as caught:
        read(text, ".env")
    assert "hunter2" not in str(caught.value)


# -- which format ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "text", "why"),
    [
        ("app.ini", "[app]\nversion = 2.10\n", "not valid JSON.* pass --format"),
        ("app.env.ini", "a = 1 ; a comment\n", "not valid JSON.* pass --format"),
        ("app.properties", "app.port=25\n", "not valid JSON.* pass --format"),
        ("app.yaml", "name: shop\n", "not valid JSON.* or convert it"),
        ("-", "PORT = 25\n", "not valid JSON.* pass --format csv, toml or env"),
        ("-", "key,value\na,1\n", "not valid JSON.* pass --format csv"),
        ("shop.csv", "key,value\na,1\n", "a table needs --key"),
        ("admins.json", '["alice"]\n', "is not a JSON object"),
        ("-", '[["alice"]]', "is not a JSON object"),
        ("-", '["alice", "bob"', "the JSON is cut off"),
        ("app.json", '```json\n{"a": 1}\n```\n', "line 1: it is not valid JSON.* no code fence, .* bracket$"),
        ("app.json", "port = 25", "not valid JSON"),
        ("app.env", '{"port": 25}', "must have the form NAME=value"),
        ("app.toml", '{"port": 25}', "not valid TOML"),
        ("app.toml", "a = 1\nb = 1e999", "line 2: a number is too large for a float"),
    ],
)
def test_the_format_is_not_guessed_from_the_content(name, text, why):
    """A file must have the format that its name says, and otherwise be JSON."""
    with pytest.raises(InvalidFile, match=why):
        read(text, name)


@pytest.mark.parametrize(
    ("name", "file_format", "text", "expected"),
    [
        ("app.toml", None, "PYTHON=3.10", {"PYTHON": 3.1}),
        ("app.toml", "env", "PYTHON=3.10", {"PYTHON": "3.10"}),
        (".env.toml", None, '["alice"]', {"alice": {}}),
        ("env.conf", "toml", "port=25\nratio=1.0", {"port": 25, "ratio": 1.0}),
        ("-", "toml", '[[user]]\nname="ann"', {"user": [{"name": "ann"}]}),
        ("-", "toml", 'a = "' + "a." * 100 + '"  # ' + "a." * 100, {"a": "a." * 100}),
        ("/dev/fd/63", None, '{"port": 25}', {"port": 25}),
        ("-", None, '{"header": {"title": "Shop"}, "count": 1}', {"header": {"title": "Shop"}, "count": 1}),
        *((name, None, EXPORT % "", {"a": 1}) for name in ("dump", "dump.json", "dump.csv", ".env")),
    ],
)
def test_the_name_or_the_option_chooses_the_parser(name, file_format, text, expected):
    """`--format` overrides the name. An export is recognized under any name."""
    assert exactly_equal(read_dict(text, name, file_format), expected)


@pytest.mark.parametrize(("name", "file_format"), [("A.CSV", None), ("a.tsv", None), ("env.txt", None), ("-", "csv")])
def test_the_names_of_a_table(name, file_format):
    """A table may have each suffix that spreadsheets give it."""
    assert read_dict("sku\tn\na\t1\n", name, file_format, key="sku") == {"a": {"n": "1"}}


def test_a_key_is_only_for_tables():
    """`--key` is not ignored for a file of settings."""
    with pytest.raises(InvalidFile, match="--key is for CSV"):
        read("sku=1", ".env", key="sku")


# -- etcd and Consul ---------------------------------------------------------------------------------------------------

ETCD = (
    '{"header":{"cluster_id":1705645201496520636,"member_id":14981889798523869424,"revision":6,"raft_term":2},"kvs":['
    '{"key":"YXBwL2FsaXZl","create_revision":6,"mod_revision":6,"version":1,"value":"eWVz","lease":6408801153760706313}'
    ',{"key":"YXBwL2Jsb2I=","create_revision":5,"mod_revision":5,"version":1,"value":"/wA="},'
    '{"key":"YXBwL2VtcHR5","create_revision":4,"mod_revision":4,"version":1},'
    '{"key":"YXBwL25hbWU=","create_revision":2,"mod_revision":2,"version":1,"value":"R3LDvMOfZQ=="},'
    '{"key":"YXBwL3B5dGhvbg==","create_revision":3,"mod_revision":3,"version":1,"value":"My4xMA=="}],"count":5}\n'
)
"""The output of `etcdctl get --prefix app/ --write-out json`, version 3.4.23."""

CONSUL = '[{"key": "app/", "flags": 0, "value": ""}, {"key": "app/python", "flags": 42, "value": "My4xMA=="}]'


def test_an_export_of_etcd():
    """`import` decodes the base64 keys and values that etcdctl and etcd's HTTP gateway write. With `--format json`,
    the file is read as plain JSON."""
    expected = {"app/alive": "yes", "app/blob": b"\xff\0", "app/empty": "", "app/name": "Grüße", "app/python": "3.10"}
    assert read_dict(ETCD, leased="keep") == expected
    assert read_dict(json.dumps(json.loads(ETCD, parse_int=str), indent=2, sort_keys=True), leased="keep") == expected
    assert read_dict(ETCD.partition(',"kvs"')[0] + "}") == {}
    assert list(read_dict(ETCD, "-", "json")) == ["header", "kvs", "count"]


def test_a_leased_key_of_etcd_does_not_become_permanent_unasked(capsys):
    """`--leased` must say what becomes of keys with a lease, if there are any."""
    with pytest.raises(InvalidFile, match=r"1 key has a lease in etcd.* --leased skip .* --leased keep"):
        read(ETCD)
    assert list(read_dict(ETCD, leased="skip")) == ["app/blob", "app/empty", "app/name", "app/python"]
    assert "left out: 1" in capsys.readouterr().err
    assert len(read(ETCD.replace('"lease":6408801153760706313', '"lease":0'))) == 5


@pytest.mark.parametrize(
    ("text", "name", "how"),
    [
        (ETCD, "-", {"file_format": "json"}),
        (SETTINGS, "app.json", {}),
        (CONSUL, "-", {}),
        (EXPORT % "", "-", {}),
        ("A=1", ".env", {}),
        ('{"id": 1}', "-", {"key": "id"}),
    ],
)
def test_leased_is_not_ignored(text, name, how):
    """`--leased` is refused unless the file is read as the output of etcd."""
    with pytest.raises(InvalidFile, match="--leased is for the output of etcd"):
        read(text, name, leased="skip", **how)


def test_an_export_of_consul(capsys):
    """`import` decodes the base64 values that `consul kv export` and Consul's HTTP API write, and warns that flags are
    dropped."""
    assert read_dict(CONSUL) == {"app/": "", "app/python": "3.10"}
    assert "flags are not imported, and are set on 1 key" in capsys.readouterr().err
    assert read_dict('[{"LockIndex": 0, "Key": "a", "Flags": 0, "Value": null}]') == {"a": ""}
    assert read_dict("[]", "-", "consul") == {}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (ETCD.replace('"count":5', '"more":true,"count":9'), "incomplete: it has only 5 keys"),
        (ETCD.partition(',"kvs"')[0] + ',"count":5}', "incomplete: it has only 0 keys"),
        (ETCD.replace('"value"', '"omitted"'), "without --keys-only"),
        (ETCD.replace("eWVz", "yes!"), r"not what `etcdctl get .* writes: .*kvs\[0\]"),
        (CONSUL.replace("My4xMA==", "3.10"), r"not what `consul kv export` writes: .*\[1\]"),
        (CONSUL.replace("app/python", "app/"), "^duplicate key 'app/'$"),
    ],
)
def test_an_invalid_export_of_another_store(text, why):
    with pytest.raises(InvalidFile, match=why):
        read(text)


# -- damaged files -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", [EXPORT % '{"key": "ü", "value": {"$tuple": [1]}}', SETTINGS, ETCD, CONSUL])
def test_json_that_is_cut_off_anywhere_is_refused(text):
    data = text.rstrip().encode()
    for length in range(len(data)):
        with pytest.raises(InvalidFile):
            read(data[:length], leased="keep" if text == ETCD else None)


SAMPLES = [
    EXPORT % '{"key": {"$tuple": [1]}, "value": {"$datetime": "2026-07-01T12:00:00Z[UTC]"}, "ttl": 1.5}',
    'a = 1.5\n[b."c"]\nd = [2026-12-24, {e = """f"""}]\n',
    *(SETTINGS, DOTENV, ETCD, CONSUL),
]
FRAGMENTS = [
    *"\"'\\[]{},:=#.$\n\0\x1b\x9b\u202e", "\x1b]0;title\x07", r"\u001b[2J", r"\ud800", "null", "e99999999999999999999",
    "9" * 5000, "[" * 5000, "a." * 5000, "",
]  # fmt: skip


@pytest.mark.slow
@settings(max_examples=400)
@given(
    st.sampled_from(SAMPLES),
    st.lists(st.tuples(st.floats(0, 1), st.integers(0, 8), st.sampled_from(FRAGMENTS)), min_size=1, max_size=3),
    st.sampled_from(["-", "a.env", "a.toml", "a.csv"]),
    st.none() | st.sampled_from(FORMATS),
)
def test_a_damaged_file_is_read_or_refused(text, edits, name, file_format):
    """Whatever is wrong with a file, the only error is `InvalidFile`, and its message is one short, printable line."""
    for where, removed, fragment in edits:
        at = int(where * len(text))
        text = text[:at] + fragment + text[at + removed :]
    message = ""
    try:
        read(text, name, file_format)
    except InvalidFile as error:
        message = str(error)
    assert message.isprintable() and len(message) < 600


@pytest.mark.parametrize("value", [r'{"$\u001b]0;title\u0007": 1}', r'{"$datetime": "2026-01-01[\u001b[2J]"}'])
def test_no_terminal_escape_gets_into_an_error(value):
    with pytest.raises(InvalidFile) as caught:
        read(EXPORT % f'{{"key": "b", "value": {value}}}')
    assert str(caught.value).isprintable()


@pytest.mark.parametrize(
    ("text", "name", "key"),
    [
        ("PASSWORD=hunter2\n", "-", None),
        ("PASSWORD=hunter2-é\n".encode("cp1252"), ".env", None),
        ('{"password": hunter2}', "-", None),
        ('{"password": 2222e2222}', "-", None),
        ('["hunter2"]', "-", None),
        ('["hunter2"]', "-", "id"),
        ("password = hunter2", "a.toml", None),
        ("password = 2222e-2222", "a.toml", None),
        ("user,password\nann,hunter2,with,commas\nbob,x\n", "a.csv", "id"),
        ("user,password\nann,a;hunter2;b;c\nbob,x\n", "a.csv", "id"),
        (EXPORT % '{"value": "hunter2"}', "-", None),
        (EXPORT % '{"key": "b", "value": "hunter2', "-", None),
        *(
            (EXPORT % json.dumps({"key": "b", "value": {tag: "hunter2"}}), "-", None)
            for tag in ("$datetime", "$float", "$bytes", "$msgpack", "$set")
        ),
        ('{"password": ' + "[" * 99 + '"hunter2"' + "]" * 99 + "}", "-", None),
        (ETCD.replace("eWVz", "hunter2!"), "-", None),
        (CONSUL.replace("My4xMA==", "hunter2!"), "-", None),
    ],
    ids=lambda value: str(value)[-30:],
)
def test_no_error_quotes_a_value(text, name, key):
    """Any value may be a secret, and errors end up in logs."""
    with pytest.raises(InvalidFile) as caught:
        read(text, name, key=key)
    assert "hunter2" not in str(caught.value) and "2222" not in str(caught.value)
