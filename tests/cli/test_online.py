"""Commands that talk to running nodes: their effects, output and exit status. The nodes run in the tests' process.

`test_console_examples.py` runs the examples of ordinary use in docs/reference/command.md.
"""

import itertools
import json
import math
import os
import pty
import re
import shlex
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from hypothesis import assume, given

from replidict import Options, ReplicatedDict, SecurityError
from replidict.cli import bench, disk
from replidict.cli.cluster import _status_fields
from replidict.cli.literals import for_scripts, from_input, hint_at_literal, read, shown
from replidict.cli.main import main
from replidict.cli.options import with_connector
from replidict.cli.output import Failure
from replidict.client.rpc import Client, UnreachableError
from replidict.fsm.values.printing import literal
from replidict.messages.client_messages import GetStatusRequest
from replidict.node.backups import ROOM
from replidict.options import MiB
from replidict.raft.state import RaftState
from replidict.storage.snapshot import Snapshot, check
from replidict.transport import admission
from tests.support.clusters import (
    Dict,
    cluster,
    free_addresses,
    leader_of,
    open_member,
    standing_still,
    steady_leader,
    wait_for_leader,
    wait_until,
    wire_of,
    without_a_quorum,
)
from tests.support.command import run, stdout_of
from tests.support.internals import runner_of
from tests.support.platforms import needs_full_device
from tests.support.serving import COMMAND, environment
from tests.support.values import exactly_equal, values
from tests.support.wire import SECRET, Certificates

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Dict]]:
    """A cluster of two nodes in this process."""
    with cluster(tmp_path / "nodes", 2, timeout=30) as opened:
        yield opened


KEY = "k"


# -- literals -------------------------------------------------------------------------------------------------------

LITERALS: list[tuple[str, Any]] = [
    ("5", 5), ("-5", -5), ("1.5", 1.5), ("true", True), ("True", True), ("null", None), ("None", None),
    ('"text"', "text"), ("'text'", "text"), ('{"a": [1, true]}', {"a": [1, True]}),
    ("{'a': (1, b'x')}", {"a": (1, b"x")}), ("{1, 2}", {1, 2}), ("b'\\xff'", b"\xff"),
    ("1" + "0" * 5000, 10**5000), ("(-1" + "0" * 5000 + ", None)", (-(10**5000), None)),
]  # fmt: skip


def test_literals() -> None:
    """`--literal` reads JSON and Python literals, even ints with more digits than Python itself reads. Anything else is
    refused, and so is what could be misread."""
    for text, value in LITERALS:
        found = read(text, True)
        assert found == value and type(found) is type(value)
    for text in ("text", "print()", "[" * 500, "", "Decimal('x')", "{**a}"):
        with pytest.raises(click.UsageError, match="neither JSON nor a Python literal"):
            read(text, True)
    for text in ('{"a": 1, "a": 2}', "{1: 1, True: 2}", "1e400", "[1e400, 'a']"):
        with pytest.raises(click.UsageError, match=r"occurs twice|too large for a float"):
            read(text, True)
    with pytest.raises(click.UsageError, match="standard input is not UTF-8"):
        from_input(b"\xff", True)


@given(values)
def test_what_is_printed_as_a_literal_can_be_given_again(value: Any) -> None:
    """`--literal` reads back what it prints, for every type, so a value can be copied through a shell."""
    assume(not re.search("UUID|nan", repr(value)))  # `repr` omits a UUID's `is_safe` and a NaN's bits
    assert exactly_equal(read(literal(value), True), value)


def test_what_can_not_be_printed() -> None:
    """With `--json`, a value that JSON can't represent is an error. Invalid UTF-8 text is shown as a literal."""
    for value in ({1: 2}, float("nan")):
        with pytest.raises(Failure, match="JSON can't represent"):
            for_scripts(value)
    assert shown("\ud800", False) == r"'\ud800'"


@pytest.mark.parametrize("text", ["7e41238", '{"a": 1, "a": 2}', "UUID(5)"])
def test_a_text_that_is_almost_a_literal(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The hint of `set` never fails, and never suggests `--literal` for a text that it would refuse."""
    hint_at_literal(text)
    assert capsys.readouterr().err == ""
    with pytest.raises(click.UsageError):
        read(text, True)


def test_a_text_that_looks_like_a_literal_is_hinted_at(nodes: list[Dict]) -> None:
    """`set` without `--literal` stores text, and prints a hint if that looks like another type."""
    for text, kind in (('{"x": 1}', "dict"), ("5", "int"), ("true", "bool"), ("(1, 2)", "tuple"), ('"quoted"', "str")):
        done = run(nodes[0], "set", KEY, text)
        assert (done.exit_code, done.stdout, nodes[0][KEY]) == (0, "", text)
        assert f"it would be of type {kind}" in done.stderr and text in done.stderr
    for text in ("text", "{x}", "on", "10.0.0.1:7000"):
        assert run(nodes[0], "set", KEY, text).stderr == ""
    assert run(nodes[0], "set", "--literal", KEY, "5").stderr == ""
    assert run(nodes[0], "set", KEY, given=b"5").stderr == ""
    assert "write KEY VALUE" in run(nodes[0], "set", "colour=blue").stderr
    assert run(nodes[0], "set", "colour=blue", given=b"5").stderr == ""
    assert run(nodes[0], "set", KEY, "5", "--if-absent").stderr.startswith("Error: not stored")


# -- keys and values ------------------------------------------------------------------------------------------------


def test_a_pipe_that_gives_nothing_changes_nothing(nodes: list[Dict]) -> None:
    """In `replidict get typo | replidict set KEY`, the first command fails, so `set` must not store an empty string.
    Input from /dev/null does store one."""
    nodes[0][KEY] = "kept"
    ours, theirs = os.pipe()
    os.close(theirs)
    with open(ours, "rb") as empty:
        refused = run(nodes[0], "set", KEY, given=empty)
    assert refused.exit_code == 1 and "nothing came through the pipe" in refused.stderr
    assert nodes[0].get(KEY, linearizable=True) == "kept"
    with open(os.devnull, "rb") as nothing:
        stdout_of(nodes[0], "set", KEY, given=nothing)
    assert nodes[0].get(KEY, linearizable=True) == ""


def test_from_and_to_a_file(nodes: list[Dict]) -> None:
    """`set` stores standard input byte for byte, as text if it is UTF-8, and `get --raw` returns the same bytes."""
    for data in (b"", b"text\n", "Wörter".encode(), b"\xff\x00", os.urandom(300_000)):
        stdout_of(nodes[0], "set", KEY, given=data)
        assert type(nodes[0][KEY]) is (bytes if b"\xff" in data else str)
        assert run(nodes[1], "get", KEY, "--raw").stdout_bytes == data
    for value in (5, "\ud800"):
        nodes[0][KEY] = value
        done = run(nodes[0], "get", KEY, "--raw")
        assert done.exit_code == 1 and "leave out --raw" in done.stderr and done.stdout == ""


def test_a_value_that_is_too_large(nodes: list[Dict]) -> None:
    """`set` refuses a value that is too large, and names the limit. That includes 11 MiB, at which a node would simply
    disconnect the client."""
    for size in (5 * MiB, 11 * MiB):
        done = run(nodes[0], "set", KEY, given=bytes(size))
        assert done.exit_code == 1 and "the node takes 4,194,304" in done.stderr
    assert KEY not in nodes[0]


def test_increment_takes_arguments_with_a_dash(nodes: list[Dict]) -> None:
    """A negative number needs no `--` before it. Any other key with a dash does."""
    stdout_of(nodes[0], "increment", "-k", "-5", "-2")
    assert CliRunner().invoke(main, ["increment", "--node", nodes[0].status().address, "--", "--jsn"]).exit_code == 0
    assert nodes[0].snapshot(linearizable=True) == {-5: -2, "--jsn": 1}


def test_deleting_a_star_gets_advice_that_works(nodes: list[Dict]) -> None:
    """A star would delete nothing, so it is refused. The error doesn't advise `--prefix ''`, which is refused, too."""
    for prefix, advice in (("a/*", "give --prefix a/"), ("*", "call clear()")):
        refused = run(nodes[0], "delete", "--prefix", prefix)
        assert refused.exit_code == 2 and advice in refused.stderr
    nodes[0]["stars/*"] = 1
    assert run(nodes[0], "delete", "--prefix", "stars/*", "--partial").stdout.startswith("1 key removed at")


def test_increment_keeps_within_its_bounds(nodes: list[Dict]) -> None:
    """A sum outside them has the status 1, and is not stored."""
    assert stdout_of(nodes[0], "increment", "n", "-2", "--minimum", "-2", "--maximum", "0.5") == "-2\n"
    refused = run(nodes[0], "increment", "n", "-1", "--minimum=-2")
    assert refused.exit_code == 1 and "not allowed with minimum=-2" in refused.stderr
    assert run(nodes[0], "increment", "n", "--maximum", "many").exit_code == 2
    assert nodes[0] == {"n": -2}


def test_increment_adds_to_a_decimal(nodes: list[Dict]) -> None:
    """It takes a Decimal as `get` prints it, also as a bound. A plain fraction is a float, and the error says so."""
    nodes[0]["n"] = Decimal("10.00")
    refused = run(nodes[0], "increment", "n", "-7.50")
    assert refused.exit_code == 1 and "It is a Decimal, so add an int or a Decimal, such as Decimal(" in refused.stderr
    debit = ["increment", "n", "Decimal('-7.50')", "--minimum", "Decimal('0.10')"]
    assert stdout_of(nodes[0], *debit) == "Decimal('2.50')\n"
    assert run(nodes[0], *debit).exit_code == 1
    assert repr(nodes[0]["n"]) == "Decimal('2.50')"


def test_increment(nodes: list[Dict]) -> None:
    """`increment` refuses a stored value or an amount that is not a number, and changes nothing. With `--json`, it
    prints the sum, or null if JSON can't represent it."""
    nodes[0]["text"] = "5"
    refused = run(nodes[0], "increment", "text")
    assert refused.exit_code == 1 and "'text' is not a number" in refused.stderr
    for by in ("many", "True"):
        assert run(nodes[0], "increment", "n", by).exit_code == 2
    assert json.loads(stdout_of(nodes[0], "increment", "n", "0.5", "--json")) == {"value": 0.5}
    assert nodes[0] == {"text": "5", "n": 0.5}
    done = run(nodes[0], "increment", "n", "inf", "--json")  # JSON can't represent the sum, but it is stored
    assert (done.exit_code, json.loads(done.stdout)["value"], nodes[0]["n"]) == (0, None, math.inf), done.output


def test_conditions(nodes: list[Dict]) -> None:
    """`--if-absent` and `--if-revision` store the value or do nothing, also with `--ttl`, and the status says which."""
    d = nodes[0]
    revision = d.set(KEY, "first")
    done = run(d, "set", KEY, "second", "--if-absent", "--json")
    assert done.exit_code == 1 and json.loads(done.stdout) == {"done": False} and "exists" in done.stderr
    assert run(d, "set", KEY, "second", "--if-revision", str(revision + 1)).exit_code == 1
    assert run(d, "set", KEY, "second", "--if-absent", "--ttl", "900").exit_code == 1
    stdout_of(d, "set", KEY, "third", "--if-revision", str(revision), "--ttl", "900")
    assert d[KEY] == "third" and 800 < (d.ttl(KEY) or 0) <= 900.1
    for wrong in (["--if-absent", "--if-revision", "1"], ["--if-revision", "9" * 23], ["--ttl", "0"]):
        assert run(d, "set", KEY, "fourth", *wrong).exit_code == 2


def test_a_conditional_delete(nodes: list[Dict]) -> None:
    """`delete --if-revision` removes the key only if it is at that revision, and the status says whether it did."""
    d = nodes[0]
    revision = d.set(KEY, "first")
    done = run(d, "delete", KEY, "--if-revision", str(revision + 1), "--json")
    assert done.exit_code == 1 and json.loads(done.stdout) == {"done": False} and "not at revision" in done.stderr
    assert run(d, "delete", "--prefix", KEY, "--if-revision", str(revision)).exit_code == 2 and KEY in d
    stdout_of(d, "delete", KEY, "--if-revision", str(revision))
    assert KEY not in d


def test_keys(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys are listed in order, by prefix, after a key and up to a limit, page by page. Patterns get a hint."""
    names = [f"{KEY}/{number:03}" for number in range(50)]
    nodes[0].update(dict.fromkeys(reversed(names), 1))
    for page in (7, 50, 1000):
        monkeypatch.setattr("replidict.messages.client_messages.PAGE_MAX", page)
        assert stdout_of(nodes[1], "keys", f"{KEY}/").split() == names
        assert stdout_of(nodes[1], "keys", f"{KEY}/", "--limit", "20").split() == names[:20]
        assert stdout_of(nodes[1], "keys", f"{KEY}/", "--limit", "5", "--after", names[9]).split() == names[10:15]
    assert stdout_of(nodes[1], "keys", f"{KEY}/", "--limit", "0") == ""
    assert f"give {KEY}/" in run(nodes[1], "keys", f"{KEY}/*").stderr
    assert run(nodes[1], "keys", "nobody/").stderr == ""


def test_a_node_that_is_down_is_passed_over(nodes: list[Dict], tmp_path: Path) -> None:
    """`--node` and REPLIDICT_NODE accept several nodes. The first that can be reached is used, and errors name all."""
    down, also_down = free_addresses(2)
    down_and_up = f"{down}, {nodes[1].status().address}"
    assert stdout_of(down_and_up, "set", KEY, "v") == ""
    assert stdout_of(nodes[0], "get", KEY, "--node", down_and_up) == "v\n"
    assert stdout_of(down_and_up, "backup", tmp_path / "nightly")
    refused = run(f"{down},{also_down}", "get", KEY)
    assert refused.exit_code == 6 and down in refused.stderr and also_down in refused.stderr
    assert "give only one address here" in run(nodes[0], "add", f"{down},{also_down}").stderr


# -- the terminal and the shell -------------------------------------------------------------------------------------


def shell(node: Dict, line: str) -> subprocess.CompletedProcess[str]:
    """Run `line` in a shell, with the installed command as `replidict`."""
    settings = environment({"REPLIDICT_NODE": str(node.status().address), "PYTHONUNBUFFERED": ""})
    script = line.replace("replidict", shlex.quote(COMMAND))
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False, env=settings)


def test_text_is_utf8_in_any_locale(nodes: list[Dict]) -> None:
    """Texts are UTF-8 even where Python takes the command line for ASCII. Other bytes are refused."""
    ascii_only = "LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0 replidict"
    assert shell(nodes[0], f"{ascii_only} set é ü").returncode == 0
    assert nodes[0].get("é", linearizable=True) == "ü"
    assert shell(nodes[0], f"{ascii_only} get é >/dev/null").returncode == 0
    assert shell(nodes[0], f"{ascii_only} delete é").returncode == 0
    for locale in (ascii_only, "replidict"):
        done = shell(nodes[0], f"{locale} set \"$(printf '\\377')\" v")
        assert done.returncode == 2 and "is not UTF-8" in done.stderr
    assert len(nodes[0]) == 0


@pytest.mark.skipif(not Path("/usr/share/i18n/locales/en_US").exists(), reason="needs the sources of the locales")
def test_text_is_utf8_in_a_latin1_locale(nodes: list[Dict], tmp_path: Path) -> None:
    """In a Latin-1 locale, the command still stores and prints keys and values as the UTF-8 that it was given."""
    subprocess.run(["localedef", "-f", "ISO-8859-1", "-i", "en_US", tmp_path / "en_US"], check=True)
    latin1 = f"LOCPATH={tmp_path} LC_ALL=en_US replidict"
    assert shell(nodes[0], f"{latin1} set é ü€").returncode == 0
    assert nodes[0].get("é", linearizable=True) == "ü€"
    for line, output in (("get é", "ü€\n"), ("get é --raw", "ü€"), ("keys", "é\n")):
        assert shell(nodes[0], f"{latin1} {line}").stdout == output, line
    assert "there is no key 'ö'" in shell(nodes[0], f"{latin1} get ö").stderr


def test_closed_standard_output(nodes: list[Dict]) -> None:
    """If standard output is closed, a command that would print there does nothing and says why. Others work."""
    nodes[0][KEY] = "v"
    add = f"add {free_addresses(1)[0]}"
    for line in (f"get {KEY}", "keys --json", f"set {KEY} w --json", f"delete {KEY} --json", add):
        done = shell(nodes[0], f"replidict {line} >&-")
        assert done.returncode == 1 and done.stderr.startswith("Error: standard output is closed"), line
    assert nodes[0].get(KEY, linearizable=True) == "v" and len(nodes[0].members()) == 2
    assert shell(nodes[0], f"replidict set {KEY} w >&-").returncode == 0
    assert nodes[0].get(KEY, linearizable=True) == "w"


@pytest.mark.exhaustive
@needs_full_device
def test_other_standard_streams_that_fail(nodes: list[Dict], tmp_path: Path) -> None:
    """A full disk behind a standard stream, or a closed one, causes no traceback, and the exit status stays right."""
    nodes[0][KEY] = "v"
    for line in (f"get {KEY}", "--help", "--version", "get --help", "keys"):
        done = shell(nodes[0], f"replidict {line} >/dev/full")
        assert done.returncode == 1 and done.stderr == "Error: standard output: No space left on device\n", line
    done = shell(nodes[0], "replidict increment n >/dev/full")
    assert done.returncode == 4 and "may have been carried out" in done.stderr and nodes[0]["n"] == 1
    for line, status in (("increment n >/dev/full 2>&1", 4), ("set n 5 2>/dev/full", 0), ("get 2>/dev/full", 2)):
        assert shell(nodes[0], f"replidict {line}").returncode == status, line
    done = shell(nodes[0], f"replidict set {KEY} <&-")
    assert done.returncode == 2 and "standard input is closed" in done.stderr
    assert shell(nodes[0], f"replidict backup {tmp_path / 'b'} 2>&-").returncode == 0


@pytest.mark.parametrize("line", ["get --raw", "get", "keys --values"])
def test_a_short_write_is_a_failure(nodes: list[Dict], tmp_path: Path, line: str) -> None:
    """That also holds with PYTHONUNBUFFERED. A limit on the file's size stands in for a full disk."""
    nodes[0][KEY] = "x" * 300_000
    done = shell(nodes[0], f"ulimit -f 100; PYTHONUNBUFFERED=1 replidict {line} {KEY} > {tmp_path / 'out'}")
    assert (done.returncode, done.stderr) == (1, "Error: standard output: File too large\n")


def test_a_reader_that_is_gone(nodes: list[Dict]) -> None:
    """If standard output is a pipe that nobody reads, a command that has changed something says so, and exits with
    status 4. Others exit silently with status 1."""
    nodes[0][KEY] = "v"
    done = shell(nodes[0], "(replidict increment n; echo $? >&2) | true")
    assert "may have been carried out" in done.stderr and done.stderr.endswith("\n4\n") and nodes[0]["n"] == 1
    assert shell(nodes[0], f"(replidict get {KEY}; echo $? >&2) | true").stderr == "1\n"


def test_errors_never_go_to_standard_output(nodes: list[Dict]) -> None:
    """Errors don't go to standard output even if standard error is closed, so no script takes one for a value."""
    for line, status in (("get nobody", 1), ("get", 2), ("get x --timeout x", 2)):
        done = shell(nodes[0], f"replidict {line} 2>&-")
        assert (done.returncode, done.stdout) == (status, ""), line


ESCAPES = "\x1b[2J\x07"


def test_control_characters_stay_off_the_terminal(nodes: list[Dict]) -> None:
    """`keys` prints a key with control characters as a literal, on one line. On a terminal, `get` does the same with a
    value, but prints tabs and line ends as they are."""
    nodes[0][f"{KEY}{ESCAPES}\n"] = f"a{ESCAPES}"
    nodes[0]["plain"] = "two\n\tlines"
    assert stdout_of(nodes[0], "keys").splitlines() == [repr(f"{KEY}{ESCAPES}\n"), "plain"]
    assert stdout_of(nodes[0], "get", f"{KEY}{ESCAPES}\n") == f"a{ESCAPES}\n"
    assert run(nodes[0], "get", f"{KEY}{ESCAPES}\n", "--raw").stdout_bytes == f"a{ESCAPES}".encode()
    ours, theirs = pty.openpty()
    settings = environment({"REPLIDICT_NODE": str(nodes[0].status().address)})
    for key in (f"{KEY}{ESCAPES}\n", "plain"):
        subprocess.run([COMMAND, "get", key], stdout=theirs, env=settings, check=True)
    os.close(theirs)
    output = b""
    while not output.endswith(b"lines\r\n"):
        output += os.read(ours, 10_000)
    os.close(ours)
    assert output == repr(f"a{ESCAPES}").encode() + b"\r\ntwo\r\n\tlines\r\n"


# -- the cluster ------------------------------------------------------------------------------------------------------


def test_locks(nodes: list[Dict]) -> None:
    """`break-lock` needs the right token. Control characters in lock names don't reach the terminal."""
    lock = nodes[0].lock("two\nlines", info=ESCAPES)
    assert lock.acquire() and lock.held is not None
    shown_to_people = stdout_of(nodes[0], "locks")
    assert shown_to_people.count("\n") == 2 and r"'two\nlines'" in shown_to_people and "\x1b" not in shown_to_people
    (listed,) = json.loads(stdout_of(nodes[0], "locks", "--json"))["locks"]
    assert listed["token"] == lock.held.token
    assert run(nodes[0], "break-lock", "two\nlines", str(lock.held.token + 1)).exit_code == 1
    stdout_of(nodes[0], "break-lock", "two\nlines", str(lock.held.token))
    assert lock.held.lost.wait(60)


def test_members_names_a_link_that_was_slow(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """`members` on a follower reports a slow link, although only the leader has measured the delay."""
    monkeypatch.setattr(RaftState, "delays", lambda state: dict.fromkeys(state.peers, (1.5, 20.0)))

    def is_named() -> bool:
        follower = next(node for node in nodes if not node.status().is_leader)
        line = f"{follower.status().address} or its link was slow 20 s ago: a message went unanswered for 1.5 s"
        return line in stdout_of(follower, "members")

    wait_until(is_named, "the follower is named")


def test_members_does_not_guess_what_a_new_leader_can_not_know(tmp_path):
    """A new leader knows neither how much of the log its predecessor has, nor when that was last heard."""
    with cluster(tmp_path) as nodes:
        old_leader = steady_leader(nodes)
        address = old_leader.status().address
        runner_of(old_leader).close(farewell=False)
        new_leader = leader_of([node for node in nodes if node is not old_leader])
        assert re.search(rf"{address} +voter +- +at least ", stdout_of(new_leader, "members"))


def test_a_node_removes_itself(tmp_path: Path) -> None:
    """A node can be asked to remove itself, whether it leads or follows. If it stops before it answers, another member
    confirms that it is removed."""
    with cluster(tmp_path, timeout=30) as nodes:
        for node in (next(n for n in nodes if not n.status().is_leader), leader_of(nodes)):
            address = str(node.status().address)
            assert stdout_of(address, "remove", address) == f"{address} is no longer a member.\n"
        wait_until(lambda: [node.status().role for node in nodes].count("removed") == 2, "both have stopped")
        (survivor,) = (node for node in nodes if node.status().role != "removed")
        wait_until(lambda: [each.address for each in survivor.members()] == [survivor.status().address], "one is left")


def test_a_transfer_that_is_done_is_reported(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """`transfer` reports that another node leads, even if the node can't say which one."""
    request = Client.request

    def without_status(client: Client, kind: Any, *fields: Any) -> Any:
        if kind is GetStatusRequest:
            raise UnreachableError("lost the connection")
        return request(client, kind, *fields)

    monkeypatch.setattr(Client, "request", without_status)
    leader, other = sorted(nodes, key=lambda node: node is not leader_of(nodes))
    assert stdout_of(leader, "transfer") == "Another voter leads now.\n"
    assert (
        json.loads(stdout_of(other, "transfer", address := str(leader.status().address), "--json"))["leader"] == address
    )


def test_json_of_changes(nodes: list[Dict], tmp_path: Path) -> None:
    """With `--json`, commands that change the cluster report success and the result."""
    (new,) = free_addresses(1)
    assert json.loads(stdout_of(nodes[0], "add", new, "--json")) == {"done": True, "address": new}
    assert json.loads(stdout_of(nodes[0], "remove", new, "--json")) == {"done": True, "address": new}
    to = next(str(n.status().address) for n in nodes if not n.status().is_leader)
    assert json.loads(stdout_of(nodes[0], "transfer", to, "--json")) == {"done": True, "leader": to}

    # `restore` and `recover` work on a directory, so they get no node.
    stdout_of(nodes[0], "backup", tmp_path / "b")
    restored = tmp_path / "r"
    output = json.loads(stdout_of("", "restore", tmp_path / "b", restored, "--address", new, "--json"))
    assert output == {"done": True, "path": str(restored), "address": new}
    with ReplicatedDict[str, Any](restored, address=new, timeout=30) as opened:
        opened.barrier()
    output = json.loads(stdout_of("", "recover", restored, "--yes", "--json"))
    inspected = json.loads(stdout_of("", "inspect", restored, "--json"))
    assert output == {
        "done": True, "path": str(restored), "certain": True, "address": new,
        "cluster_id": inspected["cluster_id"], "node_id": inspected["node_id"],
    }  # fmt: skip


def interrupted(*arguments: str, when: Callable[[], object]) -> tuple[int, str]:
    """Press Ctrl-C when `when` has returned. Returns the command's exit status and its standard error."""
    heed = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)  # the tests may run with SIGINT ignored
    command = [COMMAND, *arguments]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment({}), preexec_fn=heed) as process:
        try:
            when()
            process.send_signal(signal.SIGINT)
            _, output = process.communicate(timeout=60)
        finally:
            process.kill()
    return process.returncode, output


def test_ctrl_c(tmp_path: Path) -> None:
    """If `set` has already sent its write, Ctrl-C ends it with exit status 4, because the write may still be applied.
    If it is still connecting, the status is 130."""
    slow_elections = Options(election_timeout=20)  # it keeps leading without the other node
    first, second = free_addresses(2)
    with ReplicatedDict[str, Any](tmp_path / "1", address=first, options=slow_elections, timeout=30) as leader:
        with ReplicatedDict[str, Any](tmp_path / "2", address=second, join=first, options=slow_elections, timeout=30):
            wait_until(lambda: all(each.voter for each in leader.members()), "the other one votes")
        before = leader.status().log_entries
        status, output = interrupted(
            "set", "k", "v", "--node", first,
            when=lambda: wait_until(lambda: leader.status().log_entries > before, "it is in the log"),
        )  # fmt: skip
        assert (status, "it may still take effect" in output) == (4, True), output
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        kept: list[socket.socket] = []
        status, output = interrupted("set", "k", "v", "--node", address, when=lambda: kept.append(silent.accept()[0]))
        kept[0].close()
    assert (status, output) == (130, "Error: interrupted\n")


def test_another_service_at_the_address() -> None:
    """If another service answers at one of a host name's addresses, that is the error, not a refused connection."""
    with socket.create_server(("127.0.0.1", 0)) as other, ThreadPoolExecutor(1) as pool:
        other.settimeout(60)
        running = pool.submit(run, f"localhost:{other.getsockname()[1]}", "get", "k")
        with other.accept()[0] as client:
            client.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            done = running.result(60)
    assert done.exit_code == 1 and "speaks another protocol" in done.stderr


# -- security ---------------------------------------------------------------------------------------------------------


def test_a_wrong_or_missing_secret(tmp_path: Path) -> None:
    """A wrong or missing secret has its own exit status, and no secret is printed. If the secret file is empty, the
    error says what belongs there. Without credentials, the command connects only to loopback addresses."""
    for name, text in (("right", SECRET), ("wrong", "another secret than theirs"), ("empty", "\n")):
        (tmp_path / name).write_text(text)
    (address,) = free_addresses(1)
    with ReplicatedDict[str, str](tmp_path / "n", address=address, secret=SECRET, timeout=30) as node:
        node["k"] = "v"
        assert stdout_of(address, "get", "k", "--secret-file", tmp_path / "right") == "v\n"
        assert stdout_of(address, "get", "k", REPLIDICT_SECRET_FILE=str(tmp_path / "right")) == "v\n"
        assert run(address, "get", "k").exit_code == 7
        for name in ("wrong", "missing", "empty"):
            done = run(address, "get", "k", "--secret-file", tmp_path / name)
            assert done.exit_code == 7 and done.stdout == "" and SECRET not in done.output
    assert f"{tmp_path / 'empty'} is empty: it must contain the secret" in done.stderr

    # A missing certificate is a usage error.
    assert run(address, "get", "k", "--cert", tmp_path / "missing").exit_code == 2

    # The command doesn't recognize this short spelling as a loopback address, so it demands credentials.
    not_surely_loopback = address.replace("127.0.0.1", "127.1")
    assert run(not_surely_loopback, "get", "k").exit_code == 7


def test_certificates(tmp_path: Path, certificates: Certificates) -> None:
    """An expired certificate is refused. The file is read again for the next connection, because `watch` may run longer
    than a certificate is valid. `--cert-name` is for nodes whose certificates have another name."""
    (address,) = free_addresses(1)
    named = certificates.issue("named", "replidict.example")
    expired = certificates.issue("old", "me", expired=True)
    client_pem = tmp_path / "mine.pem"
    client_pem.write_bytes(Path(expired.cert).read_bytes())
    given = ["--node", address, "--cert", str(client_pem), "--cert-key", str(client_pem), "--ca", str(certificates.ca)]

    @click.command()
    @with_connector
    def connect_twice(connect: Callable[..., Client]) -> None:
        """The first connection uses the expired certificate, and the second the renewed file."""
        with pytest.raises(SecurityError):
            connect()
        client_pem.write_bytes(Path(certificates.issue("operator", "operator.example").cert).read_bytes())
        connect(address).close()

    with ReplicatedDict[str, str](tmp_path / "n", address=address, tls=replace(named, names=["replidict.example"])):
        connect_twice.main([*given, "--cert-name", "replidict.example"], standalone_mode=False)

        # `given[2:]` leaves out `--node`. The node's certificate is refused unless its name is given.
        assert run(address, "keys", *given[2:]).exit_code == 7
        assert stdout_of(address, "keys", *given[2:], REPLIDICT_CERT_NAME="other.example replidict.example") == ""


def test_no_secret_is_an_option() -> None:
    """No option takes a secret itself, because all users of a machine can see command lines."""
    for command in main.commands.values():
        assert not [option for option in command.params if option.name in ("secret", "token", "http_token")]


# -- backups ----------------------------------------------------------------------------------------------------------


def test_backup_and_restore(nodes: list[Dict], tmp_path: Path) -> None:
    """`backup` writes a node's state to a local file that only this user can read, and `restore` creates a new cluster
    from it. `backup` never replaces a file. If it fails, it leaves nothing behind."""
    nodes[0][KEY] = os.urandom(1_000_000)
    output = json.loads(stdout_of(nodes[0], "backup", tmp_path / "b", "--json"))
    assert output == {
        "path": str(tmp_path / "b"), "revision": nodes[0].revision, "keys": 1,
        "index": output["index"], "size": (tmp_path / "b").stat().st_size,
    }  # fmt: skip
    assert (tmp_path / "b").stat().st_mode & 0o077 == 0
    assert "never replaces" in run(nodes[0], "backup", tmp_path / "b").stderr

    # The backup can be restored.
    assert "first node" in stdout_of("", "restore", tmp_path / "b", tmp_path / "nodes" / "new")
    with ReplicatedDict[str, Any](tmp_path / "nodes" / "new") as restored:
        assert restored.snapshot() == nodes[0].snapshot()

    # Standard streams, paths that are no files, and a missing folder are refused.
    for words in (["backup", "-"], ["restore", "-", str(tmp_path / "r")]):
        assert "a backup is a file" in run(nodes[0], *words).stderr
    for nowhere in ("", "/", tmp_path / ".."):
        done = run(nodes[0], "backup", nowhere)
        assert done.exit_code in (1, 2) and "PosixPath" not in done.stderr
    done = run(nodes[0], "backup", tmp_path / "missing" / "b")
    assert done.exit_code == 1 and "no backup was made" in done.stderr
    assert sorted(each.name for each in tmp_path.iterdir()) == ["b", "nodes"]


def test_a_backup_leaves_room_for_the_node(nodes: list[Dict], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`backup` gives up before it fills the disk, because a node may need the space, and leaves no file behind."""
    nodes[0][KEY] = os.urandom(4_000_000)
    used = shutil.disk_usage(tmp_path)
    nearly_full = used._replace(free=ROOM + 3_000_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: nearly_full if path == tmp_path else used)
    done = run(nodes[0], "backup", tmp_path / "b")
    assert done.exit_code == 1 and "no backup was made" in done.stderr and "MiB are free" in done.stderr
    assert [each.name for each in tmp_path.iterdir()] == ["nodes"]


def test_a_backup_without_a_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a leader, `backup` warns that the newest writes may be missing, even if the node disconnects the command
    while that is checking the file."""

    def check_slowly(path: Path, progress) -> Snapshot:
        wait_until(lambda: not wire_of(node).clients._clients, "the node has disconnected the idle client")
        return check(path)

    monkeypatch.setattr(disk, "check", check_slowly)
    monkeypatch.setattr(admission, "IDLE_MAX", 1.0)
    with without_a_quorum(tmp_path / "nodes") as node:
        done = run(node, "backup", tmp_path / "b")
    assert done.exit_code == 0 and "may lack the newest writes" in done.stderr


def test_a_backup_of_a_node_that_is_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower that knows its leader, but can't catch up with it, still makes a backup. A hint on standard error
    says that it may be old. A follower that is current gives no hint."""
    with cluster(tmp_path / "nodes") as nodes:
        leader = steady_leader(nodes)
        wait_for_leader(nodes)
        follower = next(node for node in nodes if node is not leader)
        leader["a"] = 1
        monkeypatch.setattr(disk, "CURRENT_WITHIN", 30.0)
        current = run(follower, "backup", tmp_path / "current", "--json")
        monkeypatch.setattr(disk, "CURRENT_WITHIN", 0.1)
        with standing_still(leader):
            behind = run(follower, "backup", tmp_path / "behind", "--json")
    assert (current.exit_code, json.loads(current.stdout)["keys"], current.stderr) == (0, 1, "")
    assert (behind.exit_code, json.loads(behind.stdout)["keys"]) == (0, 1)
    assert "is behind its cluster" in behind.stderr and "may lack the newest writes" in behind.stderr


def test_a_node_that_falls_silent(nodes: list[Dict], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the node falls silent during a backup, the command gives up with exit status 6 and leaves no file behind."""
    monkeypatch.setattr("replidict.client.rpc.SILENCE", 1.0)
    nodes[0][KEY] = os.urandom(2_000_000)
    clients = wire_of(nodes[0]).clients
    resume = threading.Event()
    answer = clients.answer
    count = itertools.count()

    def stall(*arguments: Any) -> str:
        if next(count) == 2:  # stop the node's thread after two pieces
            resume.wait(60)
        return answer(*arguments)

    monkeypatch.setattr(clients, "answer", stall)
    done = run(nodes[0], "backup", tmp_path / "b")
    resume.set()
    assert done.exit_code == 6 and "no answer" in done.stderr
    assert [each.name for each in tmp_path.iterdir()] == ["nodes"]


def test_progress_on_a_terminal_only(nodes: list[Dict], tmp_path: Path) -> None:
    """`backup` shows its progress on standard error if that is a terminal, and never on standard output."""
    ours, theirs = pty.openpty()
    settings = environment({"REPLIDICT_NODE": str(nodes[0].status().address)})
    done = subprocess.run(
        [COMMAND, "backup", tmp_path / "b"], stdout=subprocess.PIPE, stderr=theirs, env=settings, check=True, text=True
    )
    os.close(theirs)
    assert b"100%" in os.read(ours, 10_000)
    os.close(ours)
    assert "%" not in done.stdout and "keys" in done.stdout
    assert run(nodes[0], "backup", tmp_path / "b2").stderr == ""


# -- bench ------------------------------------------------------------------------------------------------------------


def test_bench(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """`bench` measures each operation with one connection and with several, and leaves no keys behind."""
    monkeypatch.setattr(bench, "KEYS", 5)
    output = json.loads(
        stdout_of(nodes[0], "bench", "--seconds", "0.1", "--connections", "3", "--size", "10", "--json")
    )
    assert [(each["operation"], each["connections"]) for each in output["results"]] == [
        (name, count) for name in ("set", "get", "get --local") for count in (1, 3)
    ]
    assert all(each["per_second"] > 0 and each["p50_ms"] <= each["longest_ms"] for each in output["results"])
    assert nodes[0].snapshot() == {}


def test_bench_that_is_interrupted_leaves_nothing(nodes: list[Dict]) -> None:
    """If `bench` is interrupted with Ctrl-C, it still removes its keys, and the exit status is 130."""
    before = nodes[0].snapshot()
    status, output = interrupted(
        "bench", "--seconds", "60", "--node", str(nodes[0].status().address),
        when=lambda: wait_until(lambda: len(nodes[0]) > len(before), "it has written a key"),
    )  # fmt: skip
    assert (status, output) == (130, "Error: interrupted\n")
    nodes[0].barrier()
    assert nodes[0].snapshot() == before


def test_bench_that_fails_says_why(tmp_path: Path) -> None:
    """Without a majority, `bench` ends with the error of its first operation."""
    addresses = free_addresses(3)
    with open_member(tmp_path, addresses, 0):
        done = run(addresses[0], "bench", "--seconds", "0.1", "--timeout", "0.3", "--connections", "1")
        assert done.exit_code in (3, 4, 6) and "Traceback" not in done.output


@pytest.mark.parametrize(
    ("trouble", "line"),
    [
        ({"other_cluster": ("b:1",)}, "a second cluster was found at b:1"),
        ({"read_only": "the disk is full"}, "read-only: the disk is full"),
        ({"waiting_for": "a leader"}, "waiting for: a leader"),
        ({"level_waits_for": "b:1 runs 0.5.0"}, "not higher yet, because b:1 runs 0.5.0"),
        ({"differing": 2}, "it differs on 2 other members"),
        ({"queued_writes": 3}, "backlog: 3 writes waiting to be sent"),
    ],
)
def test_the_status_shows_each_kind_of_trouble(d: Dict, trouble: dict[str, Any], line: str) -> None:
    """Each of these gets a line, which a healthy node doesn't print."""

    def lines(status: Any) -> str:
        return "\n".join(f"{name}: {value}" for name, value in _status_fields(status, "a:1"))

    assert d.wait_ready(60)
    assert line in lines(replace(d.status(), **trouble))
    assert line not in lines(d.status())
