"""Whether a prefix is complete, or also covers its neighbours, as `tenant/1` covers `tenant/12`."""

import unicodedata

from replidict.errors import about_arguments
from replidict.text import brief


def is_complete(prefix: str) -> bool:
    """Whether a prefix doesn't end in a letter or digit of any script, so that it can't end in the middle of a name.
    Combining marks and invisible joiners count as part of the character before them. A `*` is no separator either,
    because it is usually meant as a wildcard."""
    if prefix.endswith("*"):
        return False
    for character in reversed(prefix):
        category = unicodedata.category(character)
        if not category.startswith(("M", "Cf")):
            return not category.startswith(("L", "N"))
    return True


def check_complete(prefix: str, partial: bool) -> None:
    """Raise `ValueError` if a prefix that is to grant, delete or evict also covers its neighbours, or looks like a
    pattern, unless the caller has said with `partial` that it is meant."""
    if not isinstance(partial, bool):  # the str "false" would count as True
        raise ValueError(f"partial={brief(partial)}: must be True or False")
    if partial or is_complete(prefix):
        return
    if prefix.endswith("*"):
        error = ValueError(
            f"the prefix {brief(prefix)} is not a pattern: leave out the *. If your keys do have a * there, add "
            "partial=True"
        )
    else:
        error = ValueError(
            f"the prefix {brief(prefix)} also covers {brief(prefix + '2')}: end it with a separator, as in "
            f"{brief(prefix + '/')}. If you mean that, or your existing keys have no separator there, add partial=True"
        )
    raise about_arguments(error, "partial")
