"""Where the regular expressions of the command end a value."""

import pytest

from replidict.cli.formats.dotenv import read_dotenv
from replidict.cli.literals import read


@pytest.mark.parametrize("text", ["A=x \n\nB=1\n", "A=x # a comment\nB=1", "A=x\t\nB=1 \n"])
def test_a_bare_value_ends_before_spaces_and_comments(text):
    assert {entry.key: entry.value for entry in read_dotenv(text)} == {"A": "x", "B": "1"}


def test_a_string_in_triple_quotes_ends_at_them():
    assert read("('''(''', 1)", True) == ("(", 1)
