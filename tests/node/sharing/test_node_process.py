"""The process that runs the node of a shared dict: who starts it, what it inherits, and when it ends."""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import trustme

import replidict
from replidict import TLS, Options, ReplicatedDict, ReplidictError, SecurityError, StorageError
from replidict.node.lifecycle import opening
from replidict.node.sharing import attached_runner, launcher
from tests.support.clusters import QUICK, Dict, free_addresses, wait_until
from tests.support.processes import is_idle
from tests.support.share import kill_node, left_nothing_behind, node_pid, node_processes, open_attachable, open_shared

pytestmark = pytest.mark.slow

SECRET = "known to no other user"


def start_program(path: Path, text: str) -> subprocess.Popen[bytes]:
    """Start a program with a shared dict `d` in its own process group, and wait until it is ready."""
    begin = (
        "import os, signal, sys, time\nfrom replidict import Options, ReplicatedDict\n"
        f"d = ReplicatedDict({str(path)!r}, share=True, options=Options(durability='process'))\n"
    )
    started = subprocess.Popen(
        [sys.executable, "-c", begin + text], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0
    )
    assert started.stdout is not None
    assert started.stdout.readline() == b"ready\n"
    return started


@pytest.fixture
def begin_with(tmp_path_factory, monkeypatch):
    """A function that makes node processes run some code before they open the node."""

    def patch(first):
        script = (launcher._SCRIPT / "__main__.py").read_text()
        imported = "    from replidict.node.sharing.node_process import run\n"
        folder = tmp_path_factory.mktemp("script")
        (folder / "__main__.py").write_text(script.replace(imported, f"    exec({first!r}, globals())\n{imported}", 1))
        monkeypatch.setattr(launcher, "_SCRIPT", folder)

    return patch


COMPUTE = "import time\nwhile not os.path.exists(sys.argv[-1] + '.go'): sum(range(100_000)); time.sleep(0.001)"
HANG = "import time\nwhile not os.path.exists(sys.argv[-1] + '.go'): time.sleep(0.1)"


@contextmanager
def being_started(path):
    """Have another thread start the node process. Yields a function that ends `COMPUTE` or `HANG` there."""
    finish = path.with_suffix(".go").touch
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(open_shared, path)
        try:
            wait_until(lambda: node_processes(path), "the node process runs")
            yield finish
        finally:
            finish()
            first.result().close()


def test_every_program_waits_while_the_node_loads(tmp_path, begin_with, monkeypatch):
    """A program waits beyond its timeout for a node process that another one has started, while that is at work."""
    begin_with(COMPUTE)
    monkeypatch.setattr(attached_runner, "GRACE", 1.0)
    with ThreadPoolExecutor(1) as pool, being_started(tmp_path / "d") as finish:
        second = pool.submit(open_shared, tmp_path / "d", timeout=1.5)
        assert not wait([second], 2.5).done
        finish()
        second.result().close()


def test_taking_over_waits_while_the_node_loads(tmp_path, begin_with):
    """`replidict serve`, or a program that finds a command's node, gets the directory once that node has loaded."""
    begin_with(COMPUTE)
    with ThreadPoolExecutor(1) as pool, being_started(tmp_path / "d") as finish:
        taking_over = pool.submit(opening.take_over_directory, tmp_path / "d", 1.5)
        assert not wait([taking_over], 2.5).done
        finish()
        taking_over.result().close()


def test_a_node_process_that_hangs_is_not_awaited(tmp_path, begin_with, monkeypatch):
    """If the node process lives, but does no work, the other programs give up."""
    begin_with(HANG)
    monkeypatch.setattr(attached_runner, "GRACE", 0.3)
    with being_started(tmp_path / "d"), pytest.raises(ReplidictError, match="no program could attach"):
        open_shared(tmp_path / "d", timeout=0.3)


def test_node_processes_that_keep_dying_are_not_awaited(tmp_path, begin_with, monkeypatch):
    """Opening fails if each node process is killed after some progress, as for lack of memory."""
    begin_with("import time; time.sleep(0.1); os._exit(1)")
    monkeypatch.setattr(attached_runner, "GRACE", 0.5)
    with pytest.raises(ReplidictError):
        open_shared(tmp_path / "d", timeout=0.5)


def test_many_start_one(tmp_path: Path) -> None:
    """If several programs open a new directory at once, one of them starts the node, and all use it."""
    path = tmp_path / "d"
    with ThreadPoolExecutor(8) as pool:
        dicts = list(pool.map(lambda _: open_shared(path, timeout=60.0), range(8)))
        assert node_processes(path) == [node_pid(path)]
        assert sorted(pool.map(lambda d: d.increment("n"), dicts)) == list(range(1, 9))
        list(pool.map(lambda d: d.close(), dicts))
    assert left_nothing_behind(path)


@pytest.mark.parametrize("used", [False, True])
def test_closing_the_last_leaves_nothing(tmp_path: Path, used: bool) -> None:
    """When the last program has closed its dict, the directory is free at once, even if the dict was never used."""
    with open_shared(tmp_path / "d") as d, open_shared(tmp_path / "d"):
        if used:
            d["a"] = 1
    assert left_nothing_behind(tmp_path / "d")


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("use", ["", "d['a'] = 1; "])
def test_killing_the_last_leaves_nothing(tmp_path: Path, use: str) -> None:
    """When the last program is killed, the node process ends by itself."""
    with start_program(tmp_path / "d", f"{use}print('ready', flush=True); time.sleep(600)") as last:
        last.kill()
    wait_until(lambda: left_nothing_behind(tmp_path / "d"), "nothing is left")


def test_an_unused_node_process_gives_up_the_directory(tmp_path: Path) -> None:
    """After the last program was killed, another one can open the directory without `share=True`: the node process
    gives it up."""
    with start_program(tmp_path / "d", "d['a'] = 1; print('ready', flush=True); time.sleep(600)") as last:
        with pytest.raises(StorageError, match="in use"):
            open_shared(tmp_path / "d", share=False)
        last.kill()
    with open_shared(tmp_path / "d", share=False) as d:
        assert d["a"] == 1


def test_a_removed_directory_is_not_created_again(tmp_path: Path) -> None:
    """If the directory is removed after the last program was killed, the node process ends, and does not create it
    again."""
    path = tmp_path / "d"
    with start_program(path, "d['a'] = 1; print('ready', flush=True); time.sleep(600)") as last:
        last.kill()
    path.rename(tmp_path / "removed")
    wait_until(lambda: not node_processes(path), "it has ended")
    assert not path.exists()


def test_control_c(tmp_path: Path) -> None:
    """Ctrl-C interrupts every process in the terminal's foreground group, but not the node process. So the program can
    still write."""
    text = """
try:
    print("ready", flush=True)
    while True:
        time.sleep(0.1)  # a signal that comes just before a long sleep would wait for its end
except KeyboardInterrupt:
    d["last"] = 1
    d.close()
"""
    with start_program(tmp_path / "d", text) as interrupted:
        os.killpg(interrupted.pid, signal.SIGINT)
    assert interrupted.returncode == 0
    assert left_nothing_behind(tmp_path / "d")
    with open_shared(tmp_path / "d") as d:
        assert d["last"] == 1


def test_sigterm_waits_for_the_programs(tmp_path: Path) -> None:
    """If a service manager sends SIGTERM to all processes at once, the node process ends after the programs that use
    it."""
    with open_shared(tmp_path / "d") as d:
        d["a"] = 1
        node = node_pid(tmp_path / "d")
        os.kill(node, signal.SIGTERM)
        for number in range(10):
            d["a"] = number
        assert node_pid(tmp_path / "d") == node
    wait_until(lambda: left_nothing_behind(tmp_path / "d"), "nothing is left")


def test_nothing_of_the_program_is_inherited(tmp_path: Path) -> None:
    """The node process inherits no pipe from the program, and has its own working directory and session."""
    read, write = os.pipe()
    os.set_inheritable(write, True)
    with open_shared(tmp_path / "d"):
        os.close(write)
        assert os.read(read, 1) == b""
        node = node_pid(tmp_path / "d")
        assert psutil.Process(node).cwd() == "/"
        assert os.getsid(node) != os.getsid(0)
    os.close(read)


def test_ps_shows_replidict_and_the_directory(tmp_path):
    """The command line of the node process names this package and the directory, and contains no code."""
    with open_shared(tmp_path / "d"):
        words = psutil.Process(node_pid(tmp_path / "d")).cmdline()
    assert words[1] == "-PS" and "-c" not in words
    assert words[-2:] == [str(Path(replidict.__file__).parent / "node" / "sharing"), str(tmp_path / "d")]


@pytest.mark.exhaustive
def test_the_package_may_be_in_a_zip_file(tmp_path):
    """A program that imports replidict from a zip file, as a zipapp does, can start a node process."""
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        for file in Path(replidict.__file__).parent.rglob("*.py"):
            archive.write(file, file.relative_to(Path(replidict.__file__).parents[1]))
        text = "import replidict\nwith replidict.ReplicatedDict('d', share=True, timeout=60): print(replidict.__file__)"
        archive.writestr("__main__.py", text)
    assert b"app.zip" in subprocess.check_output([sys.executable, "app.zip"], cwd=tmp_path)


@pytest.mark.parametrize("default", [0.0, 1e-6])
def test_a_default_timeout_for_sockets_has_no_effect(tmp_path, monkeypatch, default):
    """No socket of the package depends on `socket.setdefaulttimeout`: neither the one to a new node process that is
    faster than the program, nor those of attached processes, members and clients."""
    spawn = os.posix_spawn

    def spawn_and_let_it_run(*arguments, **named):
        pid = spawn(*arguments, **named)
        wait_until(lambda: is_idle(pid), "it has to wait, or has exited")
        return pid

    monkeypatch.setattr(os, "posix_spawn", spawn_and_let_it_run)
    monkeypatch.setattr(sys, "path", [*sys.path, *["/" + "x" * 200] * 2000])  # more than a socket's buffer holds
    first, second = free_addresses(2)
    socket.setdefaulttimeout(default)
    try:
        with (
            open_shared(tmp_path / "d", address=first, timeout=60.0) as d,
            open_shared(tmp_path / "e", address=second, join=first, share=False, timeout=60.0) as member,
        ):
            member["large"] = bytes(2**20)
            assert d.get("large", linearizable=True) == bytes(2**20)
    finally:
        socket.setdefaulttimeout(None)


@pytest.mark.parametrize("host", ["node process", "serve"])
def test_other_security_settings_are_a_warning(tmp_path, caplog, host):
    """If the running node has other security settings than a program gives, a warning names them, without values."""
    (address,) = free_addresses(1)
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca")
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
    tls = TLS(cert=tmp_path / "pem", key=tmp_path / "pem", ca=tmp_path / "ca", names=["one"])

    def settings_warned_about(**arguments):
        caplog.clear()
        open_shared(tmp_path / "d", **arguments).close()
        assert SECRET not in caplog.text
        return "".join(re.findall("this program's (.*) has no effect", caplog.text))

    def open_node(**arguments):
        if host == "serve":
            return open_attachable(tmp_path / "d", address=address, options=QUICK, **arguments)
        return open_shared(tmp_path / "d", address=address, **arguments)

    with open_node(secret=SECRET):
        assert settings_warned_about() == settings_warned_about(address=address, secret=SECRET.encode()) == ""
        assert (
            settings_warned_about(address=address, secret=SECRET + "!")
            == settings_warned_about(address=address)
            == "secret="
        )
        assert settings_warned_about(address=address, tls=tls) == "tls=, secret="
        assert (
            settings_warned_about(address=address, secret=SECRET, insecure=True, listen=address) == "listen=, insecure="
        )
    with open_node(tls=tls):
        assert settings_warned_about(address=address, tls=tls) == ""
        assert settings_warned_about(address=address, tls=replace(tls, names=["two"])) == "tls="


@pytest.mark.parametrize("host", ["node process", "serve"])
@pytest.mark.parametrize("name", ["secret", "tls", "archive"])
def test_a_protection_that_the_node_lacks_is_refused(tmp_path, host, name):
    """The program would believe that its dict is encrypted or archived."""
    (address,) = free_addresses(1)
    values = {"secret": SECRET, "archive": tmp_path / "archive"}
    if name == "tls":
        ca = trustme.CA()
        ca.cert_pem.write_to_path(tmp_path / "ca")
        ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
        values["tls"] = TLS(cert=tmp_path / "pem", key=tmp_path / "pem", ca=tmp_path / "ca")
    open_node = open_attachable if host == "serve" else open_shared
    refusal = pytest.raises(ValueError, match=f"already running without {name}=")
    with open_node(tmp_path / "d", address=address, options=QUICK), refusal:
        open_shared(tmp_path / "d", address=address, timeout=0.1, **{name: values[name]})
    with open_node(tmp_path / "d", address=address, options=QUICK, **{name: values[name]}):
        open_shared(tmp_path / "d", address=address, **{name: values[name]}).close()


@pytest.mark.parametrize("host", ["node process", "serve"])
def test_another_archive_than_that_of_the_node_is_refused(tmp_path, host):
    """The program would believe that its archive has the data. A link to the node's archive is not another one."""
    open_node = open_attachable if host == "serve" else open_shared
    (tmp_path / "link").symlink_to(tmp_path / "old")
    with open_node(tmp_path / "d", options=QUICK, archive=tmp_path / "old"):
        with pytest.raises(ValueError, match=r"running with another archive= than .*new\. To change it, stop all"):
            open_shared(tmp_path / "d", timeout=0.1, archive=tmp_path / "new")
        open_shared(tmp_path / "d", archive=tmp_path / "link").close()


def test_the_secret_is_not_shown(tmp_path: Path) -> None:
    """The secret is neither in the node process's command line or environment nor in a file."""
    (address,) = free_addresses(1)
    with open_shared(tmp_path / "d", address=address, secret=SECRET) as d:
        d["a"] = 1
        node = psutil.Process(node_pid(tmp_path / "d"))
        assert not [each for each in (*node.cmdline(), *node.environ().values()) if SECRET in each]
        files = [each for each in (tmp_path / "d").iterdir() if each.is_file()]
        assert not [each for each in files if SECRET.encode() in each.read_bytes()]


def test_the_program_gets_the_errors_of_opening(tmp_path: Path) -> None:
    """If the node can't be opened, the program gets the same exception as without `share=True`."""
    (address, other) = free_addresses(2)

    # The address is in use.
    with open_shared(tmp_path / "d", address=address) as d:
        d["a"] = 1
        with pytest.raises(ReplidictError, match=f"can't listen on {address}: Address already in use"):
            open_shared(tmp_path / "e", address=address)

    # The directory belongs to another address.
    with pytest.raises(ValueError, match=rf"replidict recover .* --address {other}"):
        open_shared(tmp_path / "d", address=other)

    # The database is damaged.
    (tmp_path / "d" / "replidict.db").write_bytes(b"no database")
    with pytest.raises(StorageError) as alone:
        open_shared(tmp_path / "d", address=address, share=False)
    with pytest.raises(StorageError) as shared:
        open_shared(tmp_path / "d", address=address)
    assert str(shared.value) == str(alone.value)

    # The TLS files are missing.
    missing = TLS(cert="missing.pem", key="missing.key", ca="missing.ca")
    with pytest.raises(SecurityError, match="can't read it"):
        open_shared(tmp_path / "f", address=address, tls=missing)
    assert not (tmp_path / "f").exists()


def test_other_settings_than_the_node_has(tmp_path: Path) -> None:
    """If a program opens a shared dict with other settings than those of the running node, the error names the
    setting."""
    (address,) = free_addresses(1)
    with open_shared(tmp_path / "d"):
        with pytest.raises(ValueError, match="durability='process'"):
            open_shared(tmp_path / "d", options=Options(), timeout=0.5)
        with pytest.raises(ValueError, match="lease_reads=False"):
            open_shared(tmp_path / "d", options=Options(durability="process", lease_reads=True), timeout=0.5)
        with pytest.raises(ValueError, match=f"belongs to the node local, not to {address}"):
            open_shared(tmp_path / "d", address=address)


def test_other_options_that_have_no_effect(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If a program gives other options than the running node has, a warning says how to change them."""
    with open_shared(tmp_path / "d"):
        open_shared(tmp_path / "d", options=replace(QUICK, history_entries=10)).close()  # each program has a history
        assert "Options(" not in caplog.text
        open_shared(tmp_path / "d", options=replace(QUICK, log_retain=10)).close()
        assert re.search(r"runs with Options\(log_retain=20000\), not 10: .*stop them all", caplog.text)


def test_other_options_after_a_reload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a server reloads a program with other options, opening the dict waits until the last program with the old
    options has closed it."""
    is_waiting = threading.Event()
    sleep = time.sleep

    def look_again(seconds: float) -> None:
        """The second opening sleeps for `RECONNECT_DELAY` between its attempts, which shows that it is waiting."""
        if seconds == attached_runner.RECONNECT_DELAY:
            is_waiting.set()
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", look_again)
    with ThreadPoolExecutor(1) as pool:
        with open_shared(tmp_path / "d") as old:
            old["a"] = 1
            reloaded = pool.submit(open_shared, tmp_path / "d", options=Options(), timeout=60.0)
            assert is_waiting.wait(60)
        with reloaded.result() as new:
            assert new["a"] == 1


def test_the_program_logs_for_the_node(tmp_path, caplog, begin_with):
    """Log records of the node process are logged in the program, under the same logger's name."""
    begin_with("from replidict.node.cluster import discovery; discovery.MISSED_AFTER = 0.0")
    addresses = free_addresses(2)
    with open_shared(tmp_path / "d", address=addresses[0], peers=addresses[1:]) as d:
        assert d.status().address == addresses[0]
        wait_until(lambda: f"an answer from {addresses[1]}" in caplog.text, "it is logged here")
    assert {record.name for record in caplog.records} >= {"replidict.node.cluster.discovery"}


def test_a_child_never_opens_what_its_parent_has_open(tmp_path: Path) -> None:
    """A forked child can't open its parent's directory for itself, even after the parent has closed it, because SQLite
    forbids that. With `share=True` it can."""
    d: Dict = ReplicatedDict(tmp_path / "d", options=QUICK)
    d["a"] = 1

    # Two pipes: one tells the child that the parent has closed the dict, and the other carries the child's report.
    signal_read, signal_write = os.pipe()
    report_read, report_write = os.pipe()
    child = os.fork()
    if not child:
        os.close(signal_write)
        os.read(signal_read, 1)  # until the parent has closed the dict
        try:
            open_shared(tmp_path / "d", share=False)
        except StorageError as error:
            os.write(report_write, str(error).encode())
        with open_shared(tmp_path / "d") as shared:
            os.write(report_write, f"; {shared['a']}".encode())
        os._exit(0)
    os.close(report_write)
    d.close()
    os.close(signal_write)
    with open(report_read) as file:
        assert re.search("forked while its parent had the node open.*share=True.*; 1$", file.read())
    os.waitpid(child, 0)
    os.close(signal_read)


def test_killed_again_and_again(tmp_path: Path) -> None:
    """Every write that has returned is kept, and applied once, however often the node process is killed."""
    with open_shared(tmp_path / "d", timeout=60.0) as d, ThreadPoolExecutor(1) as pool:
        written = pool.submit(lambda: [d.increment("n") for _ in range(1000)])
        for _ in range(3):
            kill_node(tmp_path / "d")
        assert written.result() == list(range(1, 1001))


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process be the parent of all below it")
def test_the_first_process_of_a_container(tmp_path: Path) -> None:
    """If the program adopts orphaned processes, as the first process in a container does, it leaves no zombie of a
    node process that exits promptly."""
    text = """
import ctypes
from pathlib import Path
from replidict.node.sharing import launcher
launcher.PAUSE = 60  # how long `reap` waits: on a busy machine, a process may take long to exit
assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0  # PR_SET_CHILD_SUBREAPER
d.close()
children = Path(f"/proc/self/task/{os.getpid()}/children")
for use in ("kill", "close"):
    with ReplicatedDict("d", share=True) as d:
        d["a"] = 1
        (node,) = children.read_text().split()
        if use == "kill":
            os.kill(int(node), signal.SIGKILL)
            d["a"] = 2
            assert children.read_text().split() not in ([], [node])
            assert len(children.read_text().split()) == 1
    assert children.read_text() == ""
print("ready", flush=True)
"""
    with start_program(tmp_path / "e", f"os.chdir({str(tmp_path)!r})\n{text}") as first:
        pass
    assert first.returncode == 0


def test_a_node_that_fails_again(tmp_path, begin_with):
    """If the disk fails, the node is started again, once. If it soon fails again, every call raises the reason."""
    fail = """
from replidict.errors import StorageError
from replidict.storage.store import Store
def commit(self, commit_index=0, commit=Store.commit):
    if self.log.appended_bytes > 100_000:
        raise StorageError("no space left")
    return commit(self, commit_index)
Store.commit = commit
"""
    begin_with(fail)
    stopped: list[ReplidictError] = []
    with open_shared(tmp_path / "d", timeout=60.0) as d:
        d.on_stop(stopped.append)
        d["a"] = 1
        with pytest.raises(StorageError, match=r"may or may not be applied: .*no space left"):
            d["large"] = bytes(200_000)
        with pytest.raises(StorageError, match="no space left"):
            d["b"] = 1
        wait_until(lambda: bool(stopped), "on_stop is called")
        with open_shared(tmp_path / "d") as reopened:
            assert reopened["a"] == 1


def test_a_program_waits_for_the_node_process_that_it_has_started(tmp_path, monkeypatch):
    """Opening a shared dict waits for the node process that it has started, even if the timeout is too short for any
    interpreter to start."""
    monkeypatch.setattr("replidict.node.sharing.attached_runner.GRACE", 60)
    with open_shared(tmp_path / "d", timeout=0.001) as d:
        assert d.set("a", 1, timeout=60) == 1


def test_a_node_process_that_fails_at_once(tmp_path, begin_with):
    """If the new interpreter fails, the program's exception contains what it printed."""
    begin_with("import nothing_of_that_name")
    with pytest.raises(ReplidictError, match="No module named 'nothing_of_that_name'"):
        open_shared(tmp_path / "d")
    assert left_nothing_behind(tmp_path / "d")


def test_a_node_process_that_is_killed_at_once(tmp_path, begin_with):
    """If the node process is killed while it starts, the program starts another one."""
    once = str(tmp_path / "once")
    begin_with(f"if not os.path.exists({once!r}): os.mkdir({once!r}); os.kill(os.getpid(), 9)")
    with open_shared(tmp_path / "d", timeout=60.0) as d:
        assert d.set("a", 1) == 1
    assert Path(once).exists()
