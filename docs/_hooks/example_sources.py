"""An MkDocs hook that shows an example or a recipe wherever a page has a line with nothing but a link to it.

The link works in a clone and on a code forge. The site does not contain the file, so it gets the source instead.
"""

import re

LINK = re.compile(r"^\[((?:examples|deploy)/\w+\.(py|yaml))\]\(\.\./\.\./\1\)$", re.MULTILINE)
SOURCE = r"""??? example "\1"

    ```\2
    --8<-- "\1"
    ```"""


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each such link with a collapsed block that includes the file."""
    return LINK.sub(SOURCE, markdown)
