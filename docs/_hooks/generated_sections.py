"""An MkDocs hook that includes what is written elsewhere: the README's guarantees, and the help of the command.

It replaces whatever stands between `<!-- site: NAME -->` and `<!-- end -->`. That text is for readers of a clone.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import click

from replidict.command.main import main

README = Path(__file__).parents[2] / "README.md"
PLACEHOLDER = re.compile(r"<!-- site: (\S+) -->.*?<!-- end -->", re.DOTALL)


def guarantees() -> str:
    """Return the README's guarantees, with links that are relative to `docs/`."""
    _, rest = README.read_text(encoding="utf-8").split("\n## Guarantees\n")
    return rest.partition("\n## ")[0].replace("](docs/", "](")


def commands() -> str:
    """Return a section for each command, with its help."""
    return "\n".join(_help_sections(main, "replidict", None))


def _help_sections(command: click.Command, name: str, parent: click.Context | None) -> Iterator[str]:
    context = click.Context(command, parent, name, terminal_width=80, **command.context_settings)
    yield f"## {context.command_path}\n\n```text\n{context.get_help()}\n```\n"
    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            yield from _help_sections(command.commands[child], child, context)


SECTIONS = {"guarantees": guarantees, "commands": commands}


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each placeholder with its section."""
    return PLACEHOLDER.sub(lambda found: SECTIONS[found[1]](), markdown)
