"""An MkDocs hook that includes the help of the command.

It replaces whatever stands between `<!-- site: commands -->` and `<!-- end -->`. That text is for readers of a clone.
So is the text after `<!-- site: nothing -->`, which the site leaves out.
"""

import re
from collections.abc import Iterator

import click

from replidict.cli.main import main

PLACEHOLDER = re.compile(r"<!-- site: commands -->.*?<!-- end -->", re.DOTALL)
ONLY_IN_A_CLONE = re.compile(r"<!-- site: nothing -->.*?<!-- end -->", re.DOTALL)


def commands() -> str:
    """Return a section for each command, with its help."""
    return "\n".join(_help_sections(main, "replidict", None))


def _help_sections(command: click.Command, name: str, parent: click.Context | None) -> Iterator[str]:
    context = click.Context(command, parent, name, terminal_width=80, **command.context_settings)
    yield f"## {context.command_path}\n\n```text\n{context.get_help()}\n```\n"
    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            yield from _help_sections(command.commands[child], child, context)


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace the placeholder with the help, and remove the text that is only for a clone."""
    markdown = ONLY_IN_A_CLONE.sub("", markdown)
    return PLACEHOLDER.sub(lambda _: commands(), markdown)
