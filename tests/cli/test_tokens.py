"""The command with access tokens: `replidict token`, `--token-file` and `REPLIDICT_TOKEN`."""

import json
import logging
import shlex
import subprocess
import sys
from base64 import b64encode
from typing import NamedTuple
from unittest.mock import Mock

import click
import psutil
import pytest

from replidict import AccessDenied, OutcomeUnknown
from replidict.cli.main import main
from replidict.cli.options import NodeOptions
from replidict.client.rpc import Client
from replidict.messages.client_messages import WatchRequest
from replidict.security.tokens import parse_token
from tests.support.clusters import wait_until
from tests.support.command import run, stdout_of
from tests.support.serving import COMMAND, environment
from tests.support.two_programs import HIDDEN, READABLE, node_and_token, protected_state
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow


class Lines(NamedTuple):
    """The arguments with which a command works for the token, and those that are refused."""

    allowed: tuple[str, ...] = ()
    refused: tuple[str, ...] = ()


WRITES = ("", "--ttl 600", "--if-absent", "--if-revision 1")
COMMANDS = {
    "status": Lines(("", "--json")),
    "members": Lines(("", "--json")),
    "get": Lines(("app/key", "flags/beta --local"), ("other/key", "other/absent --local", "-k 1")),
    "set": Lines(
        ("app/key v", "app/timed v --ttl 600", "app/new v --if-absent", "app/key v --fence app/lock:{app}"),
        (*(f"flags/beta v {each}" for each in WRITES), "other/key v", "app/key v --fence other/lock:{other}"),
    ),
    "increment": Lines(("app/number",), ("other/number", "flags/number")),
    "delete": Lines(
        ("app/key", "--prefix app/n --partial"),
        ("flags/beta", "other/key --if-revision 1", "--prefix app --partial", "--prefix other/"),
    ),
    "keys": Lines(("", "--values", "app/empty/"), ("other/", "other/ --values --local")),
    "watch": Lines((), ("other/key", "--prefix other/")),  # a watch that is allowed never returns: see below
    "export": Lines(("", "app/empty/"), ("other/",)),
    "import": Lines(("settings.json --prefix app/",), ("settings.json", "settings.json --prefix flags/")),
    "jobs": Lines(
        ("app/jobs/", "app/typo/", "app/jobs/ --cancel 1"),
        ("other/jobs/", "other/jobs/ --cancel 1", "flags/jobs/ --retry 1"),
    ),
    "lock": Lines(("app/free -- true",), ("other/free -- true", "flags/free -- true")),
    "locks": Lines(("", "--json")),
    "usage": Lines(("", "--json"), ("other/",)),
    "clients": Lines(refused=("",)),
    "break-lock": Lines(("app/broken {broken}",), ("other/lock {other}",)),
    "add": Lines(refused=("127.0.0.1:1",)),
    "remove": Lines(refused=("127.0.0.1:1",)),
    "transfer": Lines(refused=("",)),
    "backup": Lines(refused=("backup",)),
    "revert": Lines(("n0 --at 1 --prefix app/key --partial",), ("n0 --at 1 --prefix other/",)),
    "bench": Lines(refused=("--seconds 0.1 --connections 1",)),
    "quota set": Lines(refused=("app/ 1MB",)),
    "quota list": Lines(("", "--json")),
    "quota remove": Lines(refused=("app/",)),
    "token create": Lines(refused=("more --write app/",)),
    "token list": Lines(refused=("",)),
    "token update": Lines(refused=("app --write other/",)),
    "token revoke": Lines(refused=("app",)),
}
WITHOUT_A_NODE = {"serve", "history", "restore", "recover", "inspect"}


@pytest.fixture
def both(tmp_path, monkeypatch):
    """A node, and the access token "app" for it."""
    monkeypatch.chdir(tmp_path)
    with node_and_token(tmp_path) as both:
        yield both


def test_every_command_is_listed():
    """Every command that talks to a node takes `--token-file`, and has an entry in `COMMANDS`, so that it is tested
    with a token."""
    found = dict(main.commands)
    for group in ("token", "quota"):
        found |= {f"{group} {name}": command for name, command in found.pop(group).commands.items()}
    assert not any(isinstance(command, click.Group) for command in found.values())
    assert found.keys() == COMMANDS.keys() | WITHOUT_A_NODE
    for name, command in found.items():
        options = {option for parameter in command.params for option in parameter.opts}
        assert ("--token-file" in options) == ("--node" in options) == (name in COMMANDS), name


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", COMMANDS)
def test_inside_and_outside_the_prefixes(both, tmp_path, name):
    """With a token, each command works within the token's prefixes, and shows nothing from outside them. Anything else
    ends with exit status 7, and changes nothing."""
    if name == "lock" and sys.platform == "win32":
        pytest.skip("Windows has no process groups")
    node, token = both
    (tmp_path / "settings.json").write_text(json.dumps({f"app/{number}": 0 for number in range(2001)} | {"last": 1}))
    (broken := node.lock("app/broken")).acquire()
    held = {"app": node.leader("app/lock").token, "other": node.leader("other/lock").token, "broken": broken.held.token}
    before = protected_state(node)
    size = len(node)
    for line in COMMANDS[name].refused:
        done = run(node, *shlex.split(f"{name} {line}".format(**held)), REPLIDICT_TOKEN=token)
        assert done.exit_code == 7 and "the token 'app' may not" in done.stderr, (line, done.output)
        assert HIDDEN not in done.output and len(node) == size
    for line in COMMANDS[name].allowed:
        done = run(node, *shlex.split(f"{name} {line}".format(**held)), REPLIDICT_TOKEN=token)
        assert done.exit_code == 0 and HIDDEN not in done.output, (line, done.output)
    assert protected_state(node) == before


def test_listings_have_all_that_may_be_read(both):
    """With a token, listings of keys, locks and queues are filtered, not refused. Statuses have no digest, because it
    depends on all values."""
    node, token = both

    def printed(*words):
        return run(node, *words, REPLIDICT_TOKEN=token).output

    assert printed("keys").split() == READABLE
    assert sorted(json.loads(line)["key"] for line in printed("export").splitlines()[1:-1]) == READABLE
    assert [lock["name"] for lock in json.loads(printed("locks", "--json"))["locks"]] == ["app/lock"]
    assert "The queues are 'app/jobs/'." in printed("jobs", "app/typo/")
    wait_until(lambda: bool(node.status().digest and node.members()[0].digest), "the node has a digest")
    assert not json.loads(printed("status", "--json"))["digest"]
    assert not json.loads(printed("members", "--json"))["members"][0]["digest"]


def test_create_list_and_revoke(both, tmp_path):
    """`token create` prints only the token, so its output works as a token file. `token list` shows its rights, a
    second token with the same name is refused, and `token revoke` ends its access."""
    node, _ = both
    operator = {"REPLIDICT_SECRET": SECRET}
    create = ["token", "create", "ci", "--read", "", "--write", "ci/", "--write", "a b/", "--ttl", "7300"]
    (tmp_path / "token").write_text(stdout_of(node, *create, **operator))
    assert stdout_of(node, "get", "other/key", "--token-file", "token") == f"{HIDDEN}\n"
    assert stdout_of(node, "token", "list", **operator).splitlines() == [
        "NAME  READ    WRITE       EXPIRES IN",
        "app   flags/  app/        -",
        "ci    ''      ci/ 'a b/'  2 hours",
    ]
    listed = json.loads(stdout_of(node, "token", "list", "--json", **operator))["tokens"]
    assert listed[0] == {"name": "app", "read": ["flags/"], "write": ["app/"], "ttl": None}
    taken = run(node, *create, **operator)
    assert (taken.exit_code, taken.stdout) == (2, "") and "already a token named 'ci'" in taken.stderr
    assert [run(node, "token", "revoke", "ci", **operator).exit_code for _ in range(2)] == [0, 1]
    revoked = run(node, "status", REPLIDICT_TOKEN_FILE="token")
    assert revoked.exit_code == 7 and "revoked" in revoked.stderr


def test_which_credentials_are_used(both, tmp_path):
    """Credentials in options override those in the environment, and in the environment a token overrides the secret.
    Overridden credentials are not even read."""
    node, token = both
    (tmp_path / "token").write_text(f"\ufeff{token}\r\n", encoding="utf-8")
    (tmp_path / "secret").write_text(SECRET)

    # Exit status 7 means that the token was used, 0 that the secret was, and 2 is a usage error.
    for options, settings, status in [
        ("", {"REPLIDICT_TOKEN": token, "REPLIDICT_SECRET_FILE": "secret"}, 7),
        ("", {"REPLIDICT_TOKEN": "", "REPLIDICT_SECRET": SECRET}, 0),
        ("--token-file token", {"REPLIDICT_SECRET": SECRET}, 7),
        ("--token-file token", {"REPLIDICT_SECRET_FILE": "unreadable", "REPLIDICT_CA": "ca.pem"}, 7),
        ("--secret-file secret", {"REPLIDICT_TOKEN": token}, 0),
        ("--secret-file secret --token-file token", {}, 2),
    ]:
        done = run(node, "get", "other/key", *options.split(), **settings)
        assert done.exit_code == status and (status != 7 or "may not read" in done.stderr), done.output


def test_no_token_is_shown(both, tmp_path, caplog):
    """A token is in no message, log, backup or export, even if it is given in the wrong place."""
    node, _ = both
    caplog.set_level(logging.DEBUG)
    operator = {"REPLIDICT_SECRET": SECRET}
    token = stdout_of(node, "token", "create", "ci", "--write", "ci/", **operator).strip()

    # Change the token's last digit. Exit status 7 means refused credentials, and 2 is a usage error.
    wrong = token[:-1] + "01"[token[-1] == "0"]
    failed = [
        run(node, "get", "other/key", REPLIDICT_TOKEN=token),
        run(node, "status", REPLIDICT_TOKEN=wrong),
        run(node, "status", REPLIDICT_TOKEN=token[:-1]),
        run(node, "status", "--token-file", token),
        run(node, "status", f"--token={token}"),
        run(node, "token", "revoke", token, **operator),
    ]
    assert [done.exit_code for done in failed] == [7, 7, 7, 7, 2, 2]
    texts = [stdout_of(node, *line.split(), **operator) for line in ("export", "backup backup", "token revoke ci")]
    for what in ("the token 'ci' was created", "refused: the token 'ci' may not read", "the token 'ci' was revoked"):
        wait_until(lambda what=what: what in caplog.text, f"the log has: {what}")

    # The token ends with its secret, in hexadecimal digits. The slice leaves out the end, which was changed above.
    secret = token[-64:-2]
    backup = (tmp_path / "backup").read_bytes()
    assert secret not in "".join([*texts, caplog.text, *(done.output for done in failed)])
    assert secret.encode() not in backup and bytes.fromhex(secret) not in backup
    parsed = parse_token(token)
    for part in (parsed.id, parsed.verifier[:12].hex(), b64encode(parsed.verifier[:12]).decode()):
        assert part not in texts[0], "an export has nothing of the token's record"


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no process groups")
def test_running_commands_end_with_their_token(both, tmp_path):
    """Running `watch` and `lock` commands exit when their token is revoked. A token from a file is not passed to the
    child processes of `lock`."""
    node, token = both
    (tmp_path / "token").write_text(token)
    common = ["--node", node.status().address, "--token-file", "token"]
    how = {"env": environment({}), "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with (
        subprocess.Popen([COMMAND, "watch", "--after", str(node.status().revision), *common], **how) as watch,
        subprocess.Popen([COMMAND, "lock", "app/job", *common, "--", "sh", "-c", "echo; sleep 600"], **how) as lock,
    ):
        try:
            revision = node.set_many({"other/key": 1, "app/key": 2})
            assert watch.stdout.readline().split()[1:] == ["set", "app/key", "2"], revision
            assert lock.stdout.readline() == "\n"
            for process in psutil.Process(lock.pid).children(recursive=True):
                assert token not in f"{process.cmdline()} {process.environ()}"
            node.revoke_token("app")
            assert watch.wait(60) == 7 and "revoked" in watch.stderr.read()
            assert lock.wait(60) == 76 and "revoked" in lock.stderr.read()
        finally:
            watch.kill()
            lock.kill()


def test_a_watch_follows_the_updates_of_its_token(both):
    """A watch gets the events of a prefix once its token may read that, and ends when the right is taken away again."""
    node, token = both
    protection = {"tls": None, "secret": None, "insecure": False, "token": token}
    with NodeOptions(node.status().address, 60, protection).connector()() as c:
        parts = c.stream(WatchRequest, None, "", None)
        next(parts)
        node.update_token("app", read=["flags/", "other/"])
        revision = node.set("other/key", 1)
        assert next(part for part in parts if part.revision >= revision).events
        node.update_token("app", read="flags/")
        with pytest.raises(AccessDenied, match="has lost some of its rights"):
            list(parts)


def test_a_token_that_may_have_been_created_must_be_revoked(both, monkeypatch):
    """If the answer is lost, no token is printed, and the error says how to get one with that name."""
    node, _ = both
    monkeypatch.setattr(Client, "request", Mock(side_effect=OutcomeUnknown("no answer")))
    done = run(node, "token", "create", "new", "--read", "a/", REPLIDICT_SECRET=SECRET)
    assert done.exit_code != 0 and not done.stdout
    assert "Run `replidict token revoke` for 'new', and create it again" in done.stderr
