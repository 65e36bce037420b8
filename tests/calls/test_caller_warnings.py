"""A line that runs for each user causes only a few warnings, although their texts differ."""

import warnings

import pytest

from replidict.api.internals import core_of
from replidict.calls.caller_warnings import TEXTS_PER_LINE

USERS = range(2 * TEXTS_PER_LINE)

SLIPS = {
    "key": lambda d, user: d.sub(f"carts/{user}/").get(None),
    "pattern": lambda d, user: d.scan(f"carts/{user}/*"),
    "watch": lambda d, user: d.watch(f"carts/{user}/").close(),
}


@pytest.mark.parametrize("slip", SLIPS.values(), ids=SLIPS)
def test_one_line_causes_a_limited_number_of_warnings(d, slip):
    """Beyond the limit, nothing is printed or remembered. Another line still gets its warning."""
    with warnings.catch_warnings(record=True, action="always") as seen:
        for user in USERS:
            slip(d, user)
    assert len(seen) == TEXTS_PER_LINE
    assert len(core_of(d).keyspace.warned) <= TEXTS_PER_LINE
    with pytest.warns(UserWarning, match="never found"):
        d.sub(f"carts/{USERS[-1]}/").get(None)


def test_warnings_that_are_errors_have_no_limit(d):
    """If warnings are errors, every call raises."""
    with warnings.catch_warnings(action="error"):
        for user in USERS:
            with pytest.raises(UserWarning, match="never found"):
                d.sub(f"carts/{user}/").get(None)
