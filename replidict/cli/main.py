"""The command group `replidict`."""

import gc
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any, override

import click
from click.core import ParameterSource

from replidict.cli.options import words_without_values
from replidict.cli.output import errors_as_messages, prepare_streams, require_stdout
from replidict.runtime.error_reports import masked
from replidict.text import brief, noun_for

_NEVER_OVERRIDDEN = {"--archive", "--cancel", "--fence", "--key", "--prefix", "--retry", "--table"}
"""The options whose values a user may expect to add up, so that using only the last would do a part of the work. The
others are settings, which a script may override by repeating them."""

_DEFINED_AT = {
    "serve": "serve.serve",
    "status": "cluster.status",
    "get": "keys.get",
    "set": "keys.set_value",
    "increment": "keys.increment",
    "delete": "keys.delete",
    "keys": "keys.keys",
    "watch": "keys.watch",
    "export": "export.export",
    "import": "import_file.import_file",
    "jobs": "jobs.jobs",
    "lock": "lock.lock",
    "locks": "cluster.locks",
    "break-lock": "cluster.break_lock",
    "quota": "quota.quota_commands",
    "usage": "usage.usage",
    "clients": "usage.clients",
    "members": "cluster.members",
    "add": "cluster.add",
    "remove": "cluster.remove",
    "transfer": "cluster.transfer",
    "token": "tokens.token_commands",
    "backup": "disk.backup",
    "history": "undo.history",
    "revert": "undo.revert",
    "restore": "undo.restore",
    "recover": "disk.recover",
    "inspect": "disk.inspect_node",
    "bench": "bench.bench",
}
"""The module and the function of each command, in the order of the help."""

SILENT = {"set", "delete", "serve", "lock"}
"""Commands that print no result by default, so they also work if standard output is closed."""


@cache
def _load_command(name: str) -> click.Command:
    """Import a command. It, or each of its subcommands, is wrapped so that errors and usage mistakes get a message."""
    module, function = _DEFINED_AT[name].split(".")
    command: click.Command = getattr(import_module(f"replidict.cli.{module}"), function)
    for each in command.commands.values() if isinstance(command, click.Group) else [command]:
        assert each.callback is not None
        each.callback = errors_as_messages()(each.callback)
        _explain_slips(each)
    return command


def _explain_slips(command: click.Command) -> None:
    """Add `_check_repeats` and `_refuse_extra_arguments` to the parsing of a command."""
    parse = command.parse_args
    command.allow_extra_args = True

    def parse_args(ctx: click.Context, args: list[str]) -> list[str]:
        words = words_without_values(command, args)
        extra_arguments = parse(ctx, args)
        if not ctx.resilient_parsing:  # which is set for shell completion
            _check_repeats(ctx, words)
            _refuse_extra_arguments(ctx, extra_arguments, words)
        return extra_arguments

    command.parse_args = parse_args  # type: ignore[method-assign]  # so that no command needs a class of its own


def _check_repeats(ctx: click.Context, words: list[str]) -> None:
    """Refuse or warn of an option that takes one value, but was given several. click uses the last one."""
    for option in ctx.command.params:
        count = sum(word in option.opts for word in words)
        if count > 1 and isinstance(option, click.Option) and not (option.multiple or option.is_flag):
            name = option.opts[-1]
            if name in _NEVER_OVERRIDDEN:
                raise click.UsageError(f"{name} is given {count} times, but takes one value: give only one", ctx)
            click.echo(f"Warning: {name} is given {count} times, and only the last counts", err=True)


def _refuse_extra_arguments(ctx: click.Context, extra_arguments: list[str], words: list[str]) -> None:
    """Refuse extra arguments as click would, but mention `--node` if one of the `words` looks like a node."""
    if not extra_arguments:
        return
    message = f"Got unexpected extra {noun_for(len(extra_arguments), 'argument')} ({' '.join(extra_arguments)})"
    lacks_node = ctx.get_parameter_source("node") not in (None, ParameterSource.COMMANDLINE)  # None: no such option
    if lacks_node and any(re.search(r":\d{4,5}$", word) or os.path.isdir(word) for word in words):
        message += f". To choose a node, write --node before its address or path: {ctx.command_path} --node HOST:PORT"
    ctx.fail(message)


@contextmanager
def _hiding_credentials_in(words: list[str]) -> Iterator[None]:
    """A context manager that hides the credentials of any URL among `words` in an error. Many errors repeat an
    argument, and a URL may have been given in the wrong place."""
    try:
        yield
    except click.ClickException as error:
        message = error.message
        for word in words:
            url = word.partition("=")[2] if word.startswith("--") else word
            message = message.replace(brief(url), brief(masked(url)))
            message = masked(message, url)
            message = masked(message, os.path.normpath(url))
        error.message = message  # type: ignore[misc]  # click declares it final
        raise


class _LazyCommands(Mapping[str, click.Command]):
    """The commands by name. Each is imported when it is first needed."""

    @override
    def __getitem__(self, name: str) -> click.Command:
        return _load_command(name)

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(_DEFINED_AT)

    @override
    def __len__(self) -> int:
        return len(_DEFINED_AT)


class _Commands(click.Group):
    """A command group that lists its commands in their given order. If an argument is mistaken for an option,
    the error explains how to pass it."""

    @override
    def __call__(self, *arguments: Any, **named: Any) -> Any:
        gc.freeze()  # otherwise, collecting the imported modules at exit takes a fifth of a short command's time
        return super().__call__(*arguments, **named)

    @override
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    @override
    def make_context(self, *arguments: Any, **named: Any) -> click.Context:
        """Parse the command line as click does, but explain a `--node` that comes before the command."""
        prepare_streams()
        with errors_as_messages():  # --help and --version print here
            try:
                return super().make_context(*arguments, **named)
            except click.NoSuchOption as error:
                if error.option_name != "--node":
                    raise
                message = "No such option --node: write it after the command, as in: status --node HOST:PORT"
                raise click.NoSuchOption("--node", message, ctx=error.ctx) from None

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta["replidict.words"] = args.copy()  # for `invoke`; click consumes `args`
        return super().parse_args(ctx, args)

    @override
    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Errors become messages without credentials, and common wrong options get a hint."""
        with _hiding_credentials_in(ctx.meta["replidict.words"]), errors_as_messages():
            try:
                return super().invoke(ctx)
            except click.NoSuchOption as error:
                command = ctx.invoked_subcommand
                option = error.option_name
                if command in ("keys", "export") and option == "--prefix":  # other commands have this option
                    hint = f"the prefix is an argument: {command} PREFIX"
                elif command == "set" and not error.possibilities:
                    hint = "if it is the value, write -- before it: set KEY -- -5"
                else:
                    raise
                raise click.NoSuchOption(option, f"No such option {option}: {hint}", ctx=error.ctx) from None


@click.group(
    cls=_Commands,
    commands=_LazyCommands(),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 80},
)
@click.version_option(package_name="replidict", message="replidict %(version)s")
@click.pass_context
def main(ctx: click.Context) -> None:
    """A dict that survives the loss of the machine it runs on."""
    if ctx.invoked_subcommand not in SILENT:
        require_stdout()
