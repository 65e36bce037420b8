"""The regular expressions of the command mean the same on every supported Python. The wheel's short suite runs this."""

import pkgutil
import re
from importlib import import_module

import pytest

import replidict.cli
from replidict.cli.formats.dotenv import read_dotenv
from replidict.cli.literals import read


@pytest.mark.parametrize("text", ["A=x \n\nB=1\n", "A=x # a comment\nB=1", "A=x\t\nB=1 \n"])
def test_a_bare_value_ends_before_spaces_and_comments(text):
    assert {entry.key: entry.value for entry in read_dotenv(text)} == {"A": "x", "B": "1"}


def test_a_string_in_triple_quotes_ends_at_them():
    assert read("('''(''', 1)", True) == ("(", 1)


def nodes_of(tree):
    """Yield every nested sequence of a parsed pattern."""
    if isinstance(tree, list | tuple | re._parser.SubPattern):
        yield tree
        for each in tree:
            yield from nodes_of(each)


def test_a_group_that_is_repeated_possessively_is_atomic():
    """In the command's regular expressions, every group with a possessive quantifier is atomic. Python 3.11.0 to 3.11.4
    match other such groups wrongly."""
    repeated = set()

    # Parse each compiled pattern of each module, and collect what kinds of items are repeated possessively.
    for module in pkgutil.walk_packages(replidict.cli.__path__, "replidict.cli."):
        if module.name.endswith((".command_watchdog", ".process_group")):  # they can't be imported on Windows
            continue
        for value in vars(import_module(module.name)).values():
            for pattern in value.values() if isinstance(value, dict) else [value]:
                if isinstance(pattern, re.Pattern):
                    for node in nodes_of(re._parser.parse(pattern.pattern, pattern.flags)):
                        if len(node) == 2 and node[0] is re._parser.POSSESSIVE_REPEAT:
                            repeated.add(" ".join(str(kind) for kind, _ in node[1][2]))

    # Apart from atomic groups, only single characters are.
    assert {"ATOMIC_GROUP"} <= repeated <= {"ATOMIC_GROUP", "IN", "LITERAL", "NOT_LITERAL"}
