"""`import` and `set` refuse input that is too deep, too large or cut off: quickly, and with little memory."""

import io
import re
import subprocess
import sys

import click
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.cli.formats.detection import Reading, read_entries
from replidict.cli.formats.input_limits import MAX_DIGITS, MAX_TOKENS, encode_within, long_ints
from replidict.cli.formats.source import InvalidFile, read_chunks
from replidict.cli.literals import read
from replidict.errors import EncodingError
from replidict.options import MiB
from tests.support.clusters import cluster
from tests.support.command import run

pytestmark = pytest.mark.slow

BEGIN = '{"replidict_export": 1}\n'
DIGITS = "7" * (MAX_DIGITS + 1)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("node"), 1, timeout=60) as nodes:
        yield nodes[0]


class Endless(io.RawIOBase):
    """A file that never ends. `given` counts the bytes that were read."""

    def __init__(self, beginning: bytes) -> None:
        self._beginning = beginning
        self.given = 0

    def readable(self):
        return True

    def readinto(self, buffer):
        assert self.given < 300 * MiB, "it doesn't stop reading"
        buffer[:] = self._beginning[self.given :].ljust(len(buffer), b"x")
        self.given += len(buffer)
        return len(buffer)


def entries_of(text, name):
    return list(read_entries(read_chunks(io.BytesIO(text.encode())), MiB, Reading(name)))


FILES = {
    "deep.json": ("[\n" + "[" * 100_000 + "]" * 100_001, "nested too deeply"),
    "deep.toml": ("a = " + "[" * 10_000, "nested too deeply"),
    "deep export": (BEGIN + "[" * 100_000, "line 2: it is nested too deeply"),
    "dotted key.toml": ("a." * 20_000 + "a = 1", "line 1: it is nested too deeply"),
    "dotted header.toml": ("b = 1\n[" + '"a" . ' * 20_000 + "a]", "line 2: it is nested too deeply"),
    "exponent": ('{"a": 1e9999999999999999999}', "too large for a float"),
    "digits in JSON": (f'{{"a": {DIGITS}}}', "more than 100,000 digits"),
    "digits.toml": (f"a = 0.{DIGITS}", "more than 100,000 digits"),
    "digits in an export": (f'{BEGIN}{{"key": 1, "value": {DIGITS}}}', "line 2: a number has more than 100,000"),
    "open string in JSON": ('{"a": [1], "b": "' + '\\"' * 500_000, "Unterminated string"),
    "inline key.toml": ("b = {" + "a." * 500_000, "line 1: it is nested too deeply"),
    "open string.env": ("export A=" + " " * 500_000 + '"' + '\\"' * 200_000, "no closing quote"),
    "long array.toml": ("a = [" + "1," * MAX_TOKENS + "1,]", "more than 1,000,000 commas"),
    "binary": ("a = 1\n\0", "line 2: it has a null byte"),
}


@pytest.mark.parametrize("name", FILES)
def test_a_file_past_the_limits(name):
    """A file that is too deep, too long or cut off is refused with a short message. The long ones would take minutes or
    gigabytes if a parser were quadratic."""
    text, why = FILES[name]
    with long_ints(), pytest.raises(InvalidFile, match=why) as caught:
        entries_of(text, name)
    assert len(str(caught.value)) < 300


def test_a_file_at_the_limits():
    """`import` accepts a number with the most digits allowed, and a key with the deepest nesting allowed."""
    with long_ints():
        number, deep = entries_of(f"n = {DIGITS[1:]}\n{'a.' * 64}a = 1", "a.toml")
    assert number.value == 10**MAX_DIGITS // 9 * 7  # the number consists of sevens
    assert encode_within(deep.value, 10_000)


def test_a_huge_container_is_refused_before_it_is_encoded():
    with pytest.raises(EncodingError, match=r"at least 12,.* bytes, and the node takes 10,000"):
        encode_within({"a": [[object()] * 6000] * 2}, 10_000)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("words", "beginning", "most", "why"),
    [
        (["set", "k"], "", 5, "too large: the node takes 4,194,304 bytes"),
        (["set", "k", "--literal"], '"', 42, "too large: the node takes 4,194,304 bytes"),
        (["import", "-"], BEGIN, 42, "line 2: .*too much for one entry"),
        (["import", "-"], '{"a": "', 257, "too much for its format"),
        (["import", "-", "--format=toml"], 'a = "', 33, "too much for its format"),
        (["import", "-", "--format=csv", "--key=id"], "id,a\n", 42, "line 2: .*too much for one entry"),
    ],
)
def test_input_that_never_ends(node, words, beginning, most, why):
    """Given endless input, `set` and `import` stop reading within `most` MiB, fail with the reason, and
    write nothing."""
    endless = Endless(beginning.encode())
    refused = run(node, *words, given=io.BufferedReader(endless))
    assert refused.exit_code == 1 and re.search(why, refused.stderr)
    assert endless.given < most * MiB and not node


CAPPED = """
import resource
from replidict.cli.main import main
used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (100 << 20),) * 2)
main()
"""


@pytest.mark.further_cases_exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc to measure the memory in use")
@pytest.mark.parametrize("words", [["import", "-"], ["set", "k", "--literal"]], ids=["import", "set"])
def test_input_that_does_not_fit_into_memory(node, words):
    """Input that is within the limits, but too much for this machine, gets a message instead of a traceback."""
    command = [sys.executable, "-c", CAPPED, *words, "--node", node.status().address, "--timeout", "60"]
    text = '{"a": [' + "[]," * 3_000_000 + "[]]}"
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1 and "not enough memory" in done.stderr and done.stderr.count("\n") == 1


LITERALS = {
    "deep JSON": ("[" * 100_000, "nested too deeply"),
    "deep tuple": ("(" * 100_000, "too many nested parentheses"),
    "signs": ("-" * 100_000 + "1", "nested too deeply"),
    "digits in JSON": (DIGITS, "more than 100,000 digits"),
    "digits in Python": (f"({DIGITS},)", "100000 digits"),
    "huge float": (DIGITS + ".0", "too large for a float"),
    "open JSON": ("[1, " * 50, "never closed"),
    "open tuple": ("(1, 'a'", "never closed"),
    "long tuple": ("(" + "1," * MAX_TOKENS + ")", "more than 1,000,000 strings and symbols"),
    "f-string": ("f'" + "{1}" * 300_000 + "'", "an f-string is not a literal"),
    "open string": ("'" + "\\'" * 300_000, "unterminated string"),
    "bytearray": ("bytearray(100_000_000_000)", "neither JSON nor a Python literal"),
    "escapes": ("\x1b]0;title\x07", "A str needs its own quotes"),
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("text", "why"), LITERALS.values(), ids=LITERALS)
def test_a_literal_past_the_limits(text, why):
    with pytest.raises(click.UsageError, match=why) as caught:
        read(text, True)
    assert caught.value.message.isprintable() and len(caught.value.message) < 200


def test_a_literal_at_the_limits():
    """`--literal` accepts a value with the deepest nesting allowed. Brackets and quotes inside strings and comments
    don't count."""
    deepest = "f'(["
    for _ in range(64):
        deepest = frozenset({deepest})
    assert read(f"{deepest!r}  # it's (deep", True) == deepest


TOKENS = [
    *"[](){},:'\"\\-.1e \n\0\x1b",
    "Decimal(",
    "UUID(",
    "bytearray(",
    "zoneinfo.ZoneInfo(",
    "set(",
    "b",
    "9" * 400,
]


@settings(max_examples=300)
@given(st.lists(st.sampled_from(TOKENS), max_size=12).map("".join))
def test_any_text_is_a_literal_or_refused(text):
    """Any text given with `--literal` is either parsed, or refused with a usage error of one short, printable line."""
    message = ""
    try:
        read(text, True)
    except click.UsageError as error:
        message = error.message
    assert message.isprintable() and len(message) < 300
