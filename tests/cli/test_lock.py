"""`replidict lock`, as a real process that runs real commands."""

import os
import py_compile
import random
import select
import signal
import subprocess
import sys
from contextlib import ExitStack
from unittest.mock import Mock

import psutil
import pytest

from replidict import AccessDenied, ReplicatedDict
from replidict.cli import lock as lock_module
from replidict.cli.lock import LEFTOVER_SECONDS
from tests.support.clusters import QUICK, free_addresses, standing_still, wait_until, without_a_quorum
from tests.support.command import run
from tests.support.internals import copy_of
from tests.support.platforms import needs_linux
from tests.support.processes import processes, start_all, state_of
from tests.support.serving import COMMAND, environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs process groups")]

# Exit statuses of `replidict`.
CONDITION_FAILED = 1
USAGE_ERROR = 2
NO_ANSWER = 6
LOCK_BUSY = 75
LOCK_LOST = 76
NOT_EXECUTABLE = 126
NOT_FOUND = 127
INTERRUPTED = 128 + 2  # SIGINT
KILLED = 128 + 9  # SIGKILL
TERMINATED = 128 + 15  # SIGTERM

PROCESS_TREE = """sleep 600 & child=$!
    step=$(timeout 600 sh -c 'sleep 600 > /dev/null & echo $!')
    daemon=$(setsid sh -c 'sleep 600 > /dev/null & echo $!')
    echo $$ $child $step $daemon; wait"""
"""A script that prints the ids of itself, its child, an orphan in another process group, and a daemon."""
if sys.platform != "linux":
    PROCESS_TREE = "sleep 600 & echo $$ $!; wait"  # processes outside the group can't be found there

REPLIDICT_WITH_AGING_LEASE = """if True:
    import functools, threading
    from replidict.cli import lock, main

    def age(copy):
        for line in open(0, "rb", buffering=0, closefd=False):
            copy.call(functools.partial(copy.leases.elapse, float(line)))

    def connect(*arguments, connect=lock.NodeOptions.open_dict):
        d = connect(*arguments)
        threading.Thread(target=age, args=[lock.core_of(d).copy], daemon=True).start()
        return d

    lock.NodeOptions.open_dict = connect
    main.main()"""
"""The program `replidict`, but each line of its input makes its lease older by that many seconds."""


@pytest.fixture
def d(tmp_path, monkeypatch):
    monkeypatch.setattr("replidict.cli.lock.CONFIRM_SECONDS", 60.0)
    with ReplicatedDict(tmp_path / "d", address=free_addresses(1)[0], options=QUICK, timeout=60) as opened:
        assert opened.wait_ready(60)
        yield opened


@pytest.fixture
def start():
    """A function that starts `replidict lock job` with a shell script. Its processes are killed after the test."""
    with ExitStack() as stack:

        def start(node, script, *options, program=(COMMAND,), **how):
            address = node if isinstance(node, str) else node.status().address
            command = ["sh", "-c", script] if isinstance(script, str) else script
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            process = subprocess.Popen(
                [*program, "lock", "job", "--node", address, *options, "--", *command],
                env=environment({}), text=True, process_group=0, **pipes | how,
            )  # fmt: skip
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def wait_until_gone(pids):
    assert pids
    wait_until(lambda: all(state_of(int(pid)) == "zombie" for pid in pids), "the command's processes have ended", 30)


def test_streams_token_and_status(d, start):
    """The command runs under the lock, and gets the lock's token and the streams and descriptors of `replidict`, which
    exits with the command's status. Processes that the command leaves behind are ended."""
    reading, writing = os.pipe()
    script = f"""trap '' TERM; sleep 600 & echo $! $REPLIDICT_LOCK_TOKEN; cat; echo err >&2; echo 3 >/dev/fd/{writing}
        exit 42"""
    with open(reading) as extra_pipe:
        process = start(d, script, pass_fds=[writing])
        os.close(writing)
        child, token = process.stdout.readline().split()
        assert [(each.name, each.token, each.info) for each in d.locks()] == [("job", int(token), "sh")]
        assert process.communicate("in", 60) == ("in", "err\n") and extra_pipe.read() == "3\n"
    assert process.returncode == 42 and not d.locks()
    wait_until_gone([child])


def test_no_key_is_copied(d):
    """`replidict lock` connects to the cluster without copying any of the dict's keys."""
    with lock_module.NodeOptions(d.status().address, 60, {}).open_dict() as connected:
        assert copy_of(connected).prefixes == ()


def test_a_lock_that_somebody_else_holds(d, start):
    """If the lock is not free in time, the command is not run, and the error describes the holder. A waiter that is
    terminated leaves the queue, and the remaining waiter runs its command once the lock is released."""
    with d.lock("job", info="by hand"):
        for options in (["--no-wait"], ["--wait", "0.01"]):
            done = run(d, "lock", "job", *options, "--", "false")
            assert done.exit_code == LOCK_BUSY and "by hand" in done.stderr
        leaving = start(d, "echo ran", "--ttl", "600")
        staying = start(d, "echo ran")
        wait_until(lambda: d.locks()[0].waiters == 2, "both wait")
        leaving.terminate()
        assert (leaving.wait(60), leaving.stdout.read(), d.locks()[0].waiters) == (TERMINATED, "", 1)
    assert (staying.wait(60), staying.stdout.read()) == (0, "ran\n")


@needs_linux("a signal for a thread's id")
def test_a_waiter_ends_whichever_thread_gets_the_signal(d, start):
    """SIGTERM ends the wait for the lock even if it reaches another thread than the main one. That happens to a process
    that is stopped, as with Ctrl-Z and `kill %1`."""
    with d.lock("job"):
        process = start(d, "echo ran", "--ttl", "600")
        wait_until(lambda: d.locks()[0].waiters == 1 and state_of(process.pid) == "sleeping", "it waits")
        other_thread = next(each.id for each in psutil.Process(process.pid).threads() if each.id != process.pid)
        os.kill(other_thread, signal.SIGTERM)
        assert process.wait(30) == TERMINATED


def test_other_failures_have_other_statuses(d, tmp_path):
    """An unreachable cluster, a command that can't be run and a wrong command line each have their own exit status, so
    none is mistaken for a busy lock."""
    lock_without_waiting = ["lock", "job", "--no-wait", "--timeout", "0.3", "--", "true"]
    assert run(free_addresses(1)[0], *lock_without_waiting).exit_code == NO_ANSWER
    with without_a_quorum(tmp_path) as alone:
        assert run(alone, *lock_without_waiting).exit_code == NO_ANSWER
    assert run(d, "lock", "job", "--", tmp_path / "absent").exit_code == NOT_FOUND
    assert run(d, "lock", "job", "--", tmp_path).exit_code == NOT_EXECUTABLE
    assert not d.locks()
    for wrong in (["job"], ["", "true"], ["job", "--no-wait", "--wait", "1", "true"], ["job", "--ttl", "inf", "true"]):
        assert run(d, "lock", *wrong).exit_code == USAGE_ERROR
    assert "write -- before" in run(d, "lock", "job", "ls", "-l").stderr


def test_options_may_stand_anywhere_before_the_command(d):
    """The `--` is needed only if the command has options. A value of an option is not mistaken for the command."""
    for line in (
        "--ttl 5 job true",
        "job --ttl 5 --shared true",
        "job --ttl=5 -- true -h",
        "-- job true -h",
        "job --help",
    ):
        assert run(d, "lock", *line.split()).exit_code == 0, line


def test_a_failure_after_the_command_has_run(d, monkeypatch):
    """If the lock can't be released, the status doesn't say that nothing was done."""
    monkeypatch.setattr(lock_module.Lock, "release", Mock(side_effect=AccessDenied("the token was revoked")))
    done = run(d, "lock", "job", "--", "true")
    assert done.exit_code == lock_module.LOST and "The command has exited with status 0" in done.stderr


def test_signals_are_passed_on(d, start):
    """The command gets the signals of `replidict`. If one kills it, the status is 128 plus the signal's number."""
    names = ["HUP", "INT", "QUIT", "USR1", "USR2"]
    program = f"""if True:
        import os, signal
        numbers = [signal.Signals["SIG" + name] for name in {names}]
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        print("ready", flush=True)
        while True:
            print(signal.Signals(signal.sigwait(numbers)).name, flush=True)"""
    process = start(d, [sys.executable, "-c", program], preexec_fn=restore_default_signals)
    assert process.stdout.readline() == "ready\n"
    for name in names:
        process.send_signal(signal.Signals[f"SIG{name}"])
        assert process.stdout.readline() == f"SIG{name}\n"
    process.terminate()
    assert process.wait(60) == TERMINATED and not d.locks()


def restore_default_signals():
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):  # they are ignored if the tests run in the background
        signal.signal(number, signal.SIG_DFL)


@needs_linux("the program `timeout`")
def test_the_group_dies_with_replidict(d, start):
    """After `kill -9`, the command and its children are killed long before the lock expires, also under `timeout`."""
    process = start(d, ["timeout", "600", "sh", "-c", f"trap '' TERM HUP; {PROCESS_TREE}"], "--ttl", "600")
    pids = process.stdout.readline().split()
    os.killpg(process.pid, signal.SIGKILL)
    wait_until_gone(pids)


def test_a_step_may_clean_up_after_sigterm(d, start):
    """SIGTERM ends a shell script at once, while the script's current step is still cleaning up. That step gets no
    second signal, and `replidict` lets it finish."""
    step = f"""if True:
        import signal, subprocess
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        print("ready", flush=True)
        signal.sigwait([signal.SIGTERM])
        print(subprocess.call(["sleep", "{1.5 * LEFTOVER_SECONDS}"]), signal.sigpending(), flush=True)"""
    process = start(d, ["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", step])
    assert process.stdout.readline() == "ready\n"
    process.terminate()
    # The step prints the status of its `sleep`, and its pending signals.
    assert (process.wait(60), process.stdout.read()) == (TERMINATED, "0 set()\n")


def test_a_step_that_ignores_sigterm_is_killed_in_the_end(d, monkeypatch):
    """If a script's step ignores SIGTERM, it is killed after `CLEAN_UP_SECONDS`, and the lock is released. Otherwise, a
    job under `timeout` would keep the lock for ever."""
    monkeypatch.setattr("replidict.cli.lock.CLEAN_UP_SECONDS", 0.1)
    # `replidict` runs in this process, so the step sends SIGTERM to it.
    script = f"(trap '' TERM; kill {os.getpid()}; exec sleep 600) & wait"
    assert run(d, "lock", "job", "--", "sh", "-c", script).exit_code == TERMINATED
    assert not d.locks()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("target", "status"), [("command", INTERRUPTED), ("replidict", -signal.SIGINT)])
def test_only_an_interrupted_replidict_dies_of_sigint(d, start, target, status):
    """`replidict` dies of SIGINT only if it got that signal itself. If only the command got it, `replidict` exits
    normally with status 130, so that a calling Bash script continues."""
    process = start(d, ["sh", "-c", "echo $$; exec sleep 600"])
    command = int(process.stdout.readline())
    os.kill(command if target == "command" else process.pid, signal.SIGINT)
    assert process.wait(60) == status


def parent_of(pid):
    return psutil.Process(int(pid)).ppid()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("victim", ["replidict", "watchdog", "command"])
@needs_linux("a subreaper")
def test_no_descendant_is_left_when_the_lock_is_released(d, start, victim):
    """If `replidict`, its watchdog or the command is ended by a signal, all of the command's processes have ended
    before the next holder gets the lock."""
    process = start(d, PROCESS_TREE, "--ttl", "600")
    pids = process.stdout.readline().split()
    pid, number, status = {
        "replidict": (process.pid, signal.SIGTERM, TERMINATED),
        "watchdog": (parent_of(pids[0]), signal.SIGKILL, LOCK_LOST),
        "command": (int(pids[0]), signal.SIGKILL, KILLED),
    }[victim]
    os.kill(pid, number)
    with d.lock("job"):
        assert [state_of(int(pid)) for pid in pids] == ["zombie"] * 4
    assert process.wait(60) == status


@needs_linux("F_SETSIG")
def test_replidict_and_its_watchdog_are_killed_together(d, start):
    """If both `replidict` and its watchdog are killed, the kernel kills the command's process group."""
    process = start(d, "sleep 600 & echo $$ $!; wait", "--ttl", "600")
    pids = process.stdout.readline().split()
    process.send_signal(signal.SIGSTOP)  # so that it can't react to the death of its watchdog
    wait_until(lambda: state_of(process.pid) == "stopped", "it is stopped")
    watchdog = parent_of(pids[0])
    os.kill(watchdog, signal.SIGKILL)
    process.kill()
    wait_until_gone(pids)


@needs_linux("a subreaper")
def test_only_a_daemon_outlives_a_command_that_ends_normally(d, start):
    """When a command ends normally, its descendants are ended, except for a daemon. `replidict` also spares its own
    children if they don't belong to the command."""
    with subprocess.Popen(["sleep", "600"]) as unrelated_child:
        try:
            # `replidict` runs in this process, and cleans up after the command has killed its parent, the watchdog.
            assert run(d, "lock", "job", "--", "sh", "-c", "kill -9 $PPID; sleep 600").exit_code == LOCK_LOST
            assert unrelated_child.poll() is None
        finally:
            unrelated_child.kill()

    # This script starts three processes, prints its own pid and theirs, and exits. The last one is a daemon.
    process = start(d, PROCESS_TREE.removesuffix("wait"))
    *others, daemon = process.stdout.readline().split()
    assert process.wait(60) == 0 and state_of(int(daemon)) != "zombie"
    os.kill(int(daemon), signal.SIGKILL)
    assert [state_of(int(pid)) for pid in others] == ["zombie"] * 3


@needs_linux("the program `setsid`")
def test_a_daemon_that_is_still_starting(d, tmp_path, monkeypatch):
    """A daemon is not killed while it is still starting. Here, it gets its own session only after the script that
    started it has ended."""
    monkeypatch.setattr("replidict.cli.lock.LEFTOVER_SECONDS", 60.0)
    script = f"(while kill -0 $$; do sleep 0.05; done; sleep 0.2; exec setsid touch {tmp_path}/started) 2> /dev/null &"
    assert run(d, "lock", "job", "--", "sh", "-c", script).exit_code == 0
    wait_until((tmp_path / "started").exists, "the daemon runs")


@pytest.mark.exhaustive
@pytest.mark.parametrize("locale", [{}, {"LC_CTYPE": "C"}], ids=["as under cron", "C"])
@needs_linux("a process's signals and first environment in /proc")
def test_the_command_inherits_what_the_caller_gave(d, locale):
    """A command has the same environment, ignored and blocked signals and descriptors under `replidict lock` as without
    it, except for the variable with the token."""

    def prepare():
        """Give the caller an unusual state: a blocked signal, no standard input, and perhaps ignored signals."""
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGCHLD):
            signal.signal(number, signal.SIG_IGN if locale else signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])
        os.close(0)

    def output(*command):
        given = {"PATH": os.defpath, "ODD": "caf\udce9"} | locale
        lines = subprocess.check_output(command, env=given, preexec_fn=prepare, timeout=60).splitlines()
        return [line for line in lines if not line.startswith(b"REPLIDICT_LOCK_TOKEN=")]

    # In a path with a space, the installed script starts Python through `sh`, which changes the environment.
    locked = [sys.executable, COMMAND, "lock", "job", "--node", d.status().address, "--"]
    for command in (["env"], ["grep", "^Sig[BI]", "/proc/self/status"], ["ls", "/proc/self/fd"]):
        assert output(*locked, *command) == output(*command)


def test_a_script_without_a_shebang(d, tmp_path):
    """A script without a shebang is run by `sh`, also if it is found on the path. A binary that can't be executed is
    not passed to `sh`."""
    for name, content in [("script", b"exit $1\n"), ("binary", b"\x7fELF\0\0")]:
        (tmp_path / name).write_bytes(content)
        (tmp_path / name).chmod(0o755)
    assert run(d, "lock", "job", "--", "script", "42", PATH=str(tmp_path)).exit_code == 42
    assert run(d, "lock", "job", "--", tmp_path / "binary").exit_code == NOT_EXECUTABLE


def test_a_fenced_write(d):
    """`set --fence` stores only while the lock is held with that token, and combines with the other options."""
    with d.lock("a:job") as held:
        fence = ["--fence", f"a:job:{held.token}"]
        assert run(d, "set", "key", "first", "--ttl", "600", *fence).exit_code == 0 and d.ttl("key") > 0
        assert run(d, "set", "key", "second", "--if-absent", *fence).exit_code == CONDITION_FAILED
    for options in ([], ["--if-revision", d.versioned("key").revision]):
        late = run(d, "set", "key", "late", *options, *fence)
        assert late.exit_code == LOCK_LOST and "no longer" in late.stderr
    for wrong in ("job", "job:", ":1", "job:-1", "job:" + "9" * 19):
        assert run(d, "set", "key", "wrong", "--fence", wrong).exit_code == USAGE_ERROR
    assert d["key"] == "first"


def test_a_shared_lock(d):
    """With `--shared`, the command runs beside other shared holders, but not beside an exclusive one."""
    for shared, options, status in [(True, ["--shared"], 0), (True, [], LOCK_BUSY), (False, ["--shared"], LOCK_BUSY)]:
        with d.lock("job", shared=shared):
            assert run(d, "lock", "job", "--no-wait", *options, "--", "true").exit_code == status


def test_break_lock(d, start):
    """When the lock is broken, the command's processes are killed, even if they ignore SIGTERM, and `replidict` says
    why."""
    process = start(d, f"trap '' TERM; {PROCESS_TREE}", "--ttl", "600")
    pids = process.stdout.readline().split()
    assert d.break_lock("job", token=d.locks()[0].token, timeout=30)
    assert process.wait(60) == LOCK_LOST and "break_lock" in process.stderr.read()
    wait_until_gone(pids)


def test_without_renewals(d, start):
    """If the cluster hangs, so that the lease is not renewed, the command gets SIGTERM after 0.7 of the ttl, and
    SIGKILL after 0.9 of it."""
    program = """if True:
        import os, signal
        numbers = [signal.SIGUSR1, signal.SIGTERM]
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        print(os.getpid(), flush=True)
        while True:
            print(signal.Signals(signal.sigwait(numbers)).name, flush=True)"""

    def expect_no_signal():
        for _ in range(2):  # between these, `replidict` looks at its lease
            process.send_signal(signal.SIGUSR1)
            assert process.stdout.readline() == "SIGUSR1\n"

    process = start(
        d, [sys.executable, "-c", program], "--ttl", "10000", program=[sys.executable, "-c", REPLIDICT_WITH_AGING_LEASE]
    )
    pid = int(process.stdout.readline())
    with standing_still(d):
        # Each number ages the lease by that many seconds: to 0.65, 0.7 and 0.9 of its ttl.
        print(6500, file=process.stdin, flush=True)
        expect_no_signal()
        print(500, file=process.stdin, flush=True)
        assert process.stdout.readline() == "SIGTERM\n"
        expect_no_signal()
        print(2000, file=process.stdin, flush=True)
        wait_until_gone([pid])
    assert process.wait(60) == LOCK_LOST


def test_exiting_with_0_for_lack_of_renewals_is_no_success(d, start):
    """If the command gets SIGTERM because the lease was not renewed, `replidict` reports a lost lock even if the
    command exits with 0. The command may not have finished its work."""
    process = start(
        d,
        f"trap 'exit 0' TERM; {PROCESS_TREE}",
        "--ttl",
        "10000",
        program=[sys.executable, "-c", REPLIDICT_WITH_AGING_LEASE],
    )
    pids = process.stdout.readline().split()
    with standing_still(d):
        print(7000, file=process.stdin, flush=True)  # ages the lease to 0.7 of its ttl
        wait_until_gone(pids)
    assert process.wait(60) == LOCK_LOST and "exited with status 0" in process.stderr.read()


def test_a_command_that_starts_after_its_deadline(d, tmp_path, monkeypatch):
    """On a machine that stalls, the first deadline may pass before the command starts, although the lock is renewed
    meanwhile. The command is then not run, and `replidict` ends and releases the lock."""
    from replidict.cli import command_watchdog

    order = lock_module.ProcessGroup._order

    def order_too_late(group, message):
        if isinstance(message, tuple):
            words, _, takes_terminal, deadline = message
            group._watchdog.send_signal(signal.SIGSTOP)  # until it has both orders
            command_watchdog.send(group._orders.fileno(), (words, {}, takes_terminal, 0.0))  # fits into the pipe
            command_watchdog.send(group._orders.fileno(), deadline)
            group._watchdog.send_signal(signal.SIGCONT)
        else:
            order(group, message)

    monkeypatch.setattr(lock_module.ProcessGroup, "_order", order_too_late)
    result = run(d, "lock", "job", "--ttl", "600", "--", "touch", str(tmp_path / "ran"))
    assert result.exit_code == LOCK_LOST and "was not run" in result.stderr
    assert not (tmp_path / "ran").exists() and not d.locks()


def test_a_paused_replidict(d, start):
    """If `replidict` is paused and can't renew its lease, the command's processes are still killed. Once it is resumed,
    it reports a lost lock."""
    for _ in range(10):  # on a machine that stalls, so short a ttl can run out before the script has printed
        process = start(d, PROCESS_TREE, "--ttl", "2")
        if pids := process.stdout.readline().split():
            break
        assert process.wait(60) == LOCK_LOST
    process.send_signal(signal.SIGSTOP)
    wait_until_gone(pids)
    process.send_signal(signal.SIGCONT)
    assert process.wait(60) == LOCK_LOST


@needs_linux("the program `setsid`")
def test_a_terminal(d, tmp_path):
    """In an interactive shell, the command reads the terminal, also in a pipeline, and Ctrl-Z, `fg` and Ctrl-C work."""
    import pty

    terminal, shell_side = pty.openpty()
    settings = environment({"REPLIDICT_NODE": d.status().address, "PS1": "prompt> ", "HISTFILE": "", "TERM": "dumb"})
    settings["LC_ALL"] = "C"  # bash translates its messages
    settings["PATH"] = f"{os.path.dirname(COMMAND)}:{settings['PATH']}"
    bash = ["setsid", "--ctty", "bash", "--norc", "-i"]
    shell = subprocess.Popen(
        bash, stdin=shell_side, stdout=shell_side, stderr=shell_side, env=settings, preexec_fn=restore_default_signals
    )
    os.close(shell_side)

    def send(keys, *expected):
        """Type the keys, and wait until the terminal has shown all expected texts."""
        os.write(terminal, keys.encode())
        seen = ""
        while not all(each in seen for each in expected):
            assert select.select([terminal], [], [], 30)[0], f"no {expected} in {seen!r}"
            seen += os.read(terminal, 4096).decode()

    echo = "replidict lock job -- sh -c 'echo ready$?; while read line; do echo got-$line; done'"
    try:
        send("set -o pipefail; echo begun$?\n", "begun0")

        # The command reads the terminal, is suspended by Ctrl-Z (\x1a), resumed, and ended by Ctrl-C (\x03).
        for pipeline in ("", " | cat"):
            send(f"{echo}{pipeline}\n", "ready0")
            send("one\n", "got-one")
            send("\x1a", "Stopped", "prompt> ")
            send("fg\n", "lock job")
            send("two\n", "got-two")
            send("\x03", "prompt> ")
            send("echo status-$?\n", "status-130")
            assert not d.locks()

        # The caller gets the terminal back afterwards.
        send("sh -c 'replidict lock job -- true; echo done$?; read line; echo back-$line'\n", "done0")
        send("three\n", "back-three")

        # Ctrl-C ends the calling script, too.
        script = tmp_path / "script"
        script.write_text(f"{echo}; echo next step")
        send(f"bash {script}\n", "ready0")
        send("\x03", "prompt> ")
        send("echo status-$?\n", "status-130")
        assert not d.locks()

        # It also does so while `replidict` waits for the lock.
        with d.lock("job"):
            send(f"bash {script}\n")
            wait_until(lambda: d.locks()[0].waiters == 1, "it waits for the lock")
            send("\x03", "prompt> ")
            send("echo status-$?\n", "status-130")
            assert d.locks()[0].waiters == 0
    finally:
        os.close(terminal)
        shell.kill()
        shell.wait()


@needs_linux("/proc, and the program `flock`")
def test_commands_never_overlap(tmp_path, start):
    """While nodes and contenders are killed, one command runs at a time, and the tokens increase. The commands also
    take a lock of the kernel, which they can't get while any process of another command is alive."""
    journal = tmp_path / "journal"
    rng = random.Random(1)

    # Each command records its token and pids in the journal, and then runs until it is killed. If it can't get the
    # kernel's lock, it records "overlap" first.
    work = (
        f"echo $REPLIDICT_LOCK_TOKEN $(cut -d' ' -f4 /proc/$PPID/stat) $$ >> {journal}; trap '' TERM; sleep 600 & wait"
    )
    script = f"exec 9> {tmp_path}/flock; flock -n 9 || echo overlap 0 0 >> {journal}; {work}"
    journal.touch()

    def runs():
        """Return the token, the pid of `replidict` and the pid of the command, for each run so far."""
        return [line.split() for line in journal.read_text().splitlines()]

    with processes(tmp_path) as nodes:
        addresses = ",".join(node.address for node in nodes)
        contenders = []

        def has_new_holder(count):
            """Keep two contenders running. Returns whether more than `count` commands have run."""
            contenders[:] = [each for each in contenders if each.poll() is None]
            contenders.extend(start(addresses, script, "--ttl", "2") for _ in range(2 - len(contenders)))
            return len(runs()) > count

        wait_until(lambda: has_new_holder(0), "a command runs")
        for nodes_to_kill, kills_holder in [(0, True), (1, True), (2, False)]:
            count = len(runs())
            _, holder, command = runs()[-1]
            for node in rng.sample(nodes, nodes_to_kill):
                node.kill()
            for each in contenders:
                if each.pid == int(holder) and kills_holder:
                    each.kill()
            if not kills_holder:
                wait_until_gone([command])  # without a majority, the lock is lost
            start_all(nodes)
            wait_until(lambda: has_new_holder(count), "the next command runs")  # noqa: B023
    tokens = [token for token, *_ in runs()]
    assert "overlap" not in tokens
    assert len(tokens) >= 4 and list(map(int, tokens)) == sorted(set(map(int, tokens)))


def test_the_watchdog_needs_no_source(tmp_path):
    """The watchdog also starts from an installation that has only bytecode."""
    from replidict.cli import command_watchdog

    compiled = py_compile.compile(command_watchdog.__file__, str(tmp_path / "command_watchdog.pyc"))
    program = (
        "from replidict.cli import process_group, command_watchdog\n"
        f"command_watchdog.__file__ = {compiled!r}\n"
        "command_watchdog.__loader__ = command_watchdog.__spec__ = None\n"
        "process_group.ProcessGroup().close()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
