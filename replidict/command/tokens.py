"""The commands `token create`, `token list` and `token revoke`."""

from __future__ import annotations

import dataclasses

import click

from replidict.client import Client
from replidict.command.literals import hint_at_prefix, shown, utf8
from replidict.command.options import Seconds, as_json_option, asking
from replidict.command.output import Failure, age, print_json, print_result, print_table
from replidict.errors import OutcomeUnknown
from replidict.protocol import client_messages as msg
from replidict.token_keys import PREFIX, new_token, parse_token


@click.group("token")
def token_commands() -> None:
    """Create, list or revoke access tokens.

    These commands need the cluster's secret or a certificate.
    """


@token_commands.command()
@click.argument("name", type=utf8)
@click.option("--read", type=utf8, multiple=True, metavar="PREFIX", help="Allow reading here; repeatable.")
@click.option("--write", type=utf8, multiple=True, metavar="PREFIX", help="Allow reading and writing; repeatable.")
@click.option("--ttl", type=Seconds(0, min_open=True), metavar="SECONDS", help="Let the token expire after this time.")
@as_json_option
@asking
def create(
    client: Client, name: str, read: tuple[str, ...], write: tuple[str, ...], ttl: float | None, as_json: bool
) -> None:
    """Create a token, and print it. It is shown only once.

    A prefix covers keys, queues, streams and locks. '' covers everything.
    """
    for prefix in (*read, *write):
        hint_at_prefix(prefix, prefix.rstrip("*") or "''")
    text = new_token()
    token = parse_token(text)
    try:
        client.request(msg.CreateTokenRequest, name, token.id, token.verifier, list(read), list(write), ttl)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(f"{error}. Run `replidict token revoke` for {name!r}, and create it again") from error
    print_result(as_json, {"name": name, "token": text}, text)


@token_commands.command("list")
@as_json_option
@asking
def list_tokens(client: Client, as_json: bool) -> None:
    """List the names and prefixes of the tokens."""
    found = client.request(msg.ListTokensRequest).tokens
    if as_json:
        print_json({"tokens": [dataclasses.asdict(each) for each in found]})
        return
    rows = [
        (shown(each.name), _listed(each.read), _listed(each.write), None if each.ttl is None else age(each.ttl))
        for each in found
    ]
    print_table(["name", "read", "write", "expires in"], rows)


def _listed(prefixes: tuple[str, ...]) -> str | None:
    return " ".join(shown(prefix, not prefix or " " in prefix) for prefix in prefixes) or None


@token_commands.command()
@click.argument("name", type=utf8)
@as_json_option
@asking
def revoke(client: Client, name: str, as_json: bool) -> None:
    """Revoke the token with this NAME.

    Its programs stop within two seconds. Exits with status 1 if there is no such token.
    """
    if name.strip().startswith(PREFIX):  # the error below would repeat it
        raise click.UsageError("give the token's name, not the token: `replidict token list` shows the names")
    done = client.request(msg.RevokeTokenRequest, name).held
    if as_json:
        print_json({"done": done})
    if not done:
        raise Failure(f"there is no token {name!r}")
