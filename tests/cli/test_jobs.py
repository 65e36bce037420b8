"""The command `jobs`, and jobs in an export."""

import json
import pickle
import sys
from datetime import timedelta, timezone
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replidict import ReplicatedDict
from replidict.cli import literals
from replidict.cli.formats.exports import BEGIN, END
from tests.support.clusters import cluster
from tests.support.command import run, stdout_of

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path):
    """A node whose queue has a failed, a plain and a delayed job."""
    with cluster(tmp_path / "node", 1, timeout=30) as (found,):
        jobs = found.queue("q/")
        jobs.put("bad", unique="u")
        jobs.put("plain")
        jobs.put({"to": "ann"}, priority=-2, delay=86_400, unique="v")
        jobs.get().fail("two\nlines\x1b[31m")
        yield found


def test_jobs_are_listed_retried_and_cancelled(node):
    """`jobs` lists, retries and cancels the jobs of a queue. A job's error is escaped, so it stays on one line and
    can't control the terminal. Wrong job numbers and queue names are reported."""
    lines = stdout_of(node, "jobs", "q/").splitlines()
    assert [line.split()[:2] for line in lines[1:]] == [["1", "failed"], ["2", "waiting"], ["3", "delayed"]]
    assert all(line.isprintable() for line in lines)
    listed = json.loads(stdout_of(node, "jobs", "q/", "--state", "failed", "--json"))
    assert listed == {"jobs": [node.queue("q/").scan("failed")[0]._asdict()]}
    assert stdout_of(node, "jobs", "q/", "--retry", "1") == "job 1 of 'q/' is waiting again\n"
    assert json.loads(stdout_of(node, "jobs", "q/", "--cancel", "3", "--json")) == {"done": True}
    assert node.queue("q/").counts() == (2, 0, 0, 0)

    # Job 1 is no longer failed, and job 3 is gone.
    for option, number in (("--retry", "1"), ("--cancel", "3")):
        refused = run(node, "jobs", "q/", option, number)
        assert refused.exit_code == 1 and f"job {number}" in refused.stderr
    assert run(node, "jobs", "q/", "--retry", "1", "--cancel", "2").exit_code == 2
    assert run(node, "jobs", "q").stderr == "Hint: there is no queue 'q'. The queues are 'q/'.\n"
    assert run(node, "jobs", "q/", "--state", "running").stderr == ""
    node.stream("s/").append(1)
    assert "are a stream, not a queue" in run(node, "jobs", "s/").stderr


def test_all_failed_jobs_are_retried_at_once(node):
    """`--retry all` leaves the other jobs alone, and exits with status 1 if none has failed."""
    node.queue("q/").get().fail("broken, too")
    assert stdout_of(node, "jobs", "q/", "--retry", "all") == "2 jobs of 'q/' are waiting again\n"
    assert node.queue("q/").counts() == (2, 1, 0, 0)
    again = run(node, "jobs", "q/", "--retry", "all", "--json")
    assert again.exit_code == 1 and json.loads(again.stdout) == {"done": False, "jobs": 0}
    assert "nor 'all'" in run(node, "jobs", "q/", "--retry", "every").stderr


def test_a_large_value_is_cut_before_it_is_formatted(node, monkeypatch):
    """Formatting all of it would take seconds."""
    for value in ("x" * 100_000, {"rows": list(range(100_000))}):
        node.queue("large/").put(value)
    shown = Mock(wraps=literals.shown)
    monkeypatch.setattr(literals, "shown", shown)
    listed = stdout_of(node, "jobs", "large/")
    assert "x" * 37 + "..." in listed and "{'rows': [0, 1, 2, 3, 4, 5, 6, 7, 8, ..." in listed
    assert max(len(repr(call.args)) for call in shown.call_args_list) < 1000


def test_without_a_prefix_the_queues_are_listed(node):
    """Without a prefix, `jobs` lists the queues with their counts. Options that act on a job are then a usage error."""
    assert stdout_of(node, "jobs").splitlines()[1].split() == ["q/", "1", "1", "0", "1"]
    counts = {"prefix": "q/", "waiting": 1, "delayed": 1, "running": 0, "failed": 1}
    assert json.loads(stdout_of(node, "jobs", "--json")) == {"queues": [counts]}
    assert run(node, "jobs", "--cancel", "0").exit_code == 2


def test_times_are_shown_in_the_zone_of_their_schedule(node):
    """`jobs` shows a schedule's next run in the schedule's time zone, whether that is a name or an offset."""
    for zone in ("Asia/Tokyo", timezone(timedelta(hours=9))):
        node.queue("q/").schedule("digest", 1, cron="0 3 * * *", timezone=zone).close()
        assert stdout_of(node, "jobs", "q/").endswith("T03:00:00+09:00\n")


def test_importing_an_export_says_what_it_lacks(node, tmp_path):
    """The hint appears for both formats, even without entries, as from an empty queue. Other files get none."""
    (tmp_path / "lines").write_text(stdout_of(node, "export", "drained/"))
    stdout_of(node, "export", "drained/", "--sqlite", tmp_path / "table")
    for name in ("lines", "table"):
        hint = run(node, "import", tmp_path / name).stderr
        assert "job numbers can repeat" in hint and "replidict backup" in hint
    assert run(node, "import", "-", given=b'{"a": 1}').stderr == ""


def test_a_hint_is_not_appended_to_the_progress_bar(node, monkeypatch):
    exported = run(node, "export").stdout_bytes
    monkeypatch.setattr("replidict.cli.output.is_terminal", lambda stream: True)
    assert "\rHint: " in run(node, "import", "-", given=exported).stderr


def test_export_tells_a_person_what_it_lacks(node, tmp_path, monkeypatch):
    """It stays quiet where both outputs may go to one file: without a terminal, or with `docker exec -t`."""
    assert run(node, "export").stderr == ""
    monkeypatch.setattr("replidict.cli.export.is_terminal", lambda stream: stream is sys.stderr)
    assert "replidict backup" in run(node, "export").stderr
    monkeypatch.setattr("replidict.cli.export.is_terminal", lambda stream: True)
    assert run(node, "export").stderr == ""
    assert "replidict backup" in run(node, "export", "--sqlite", tmp_path / "table").stderr


def test_schedules_are_listed_and_survive_an_export(node, tmp_path):
    """`jobs` lists a queue's schedules apart from its jobs, also after an export and import. Control characters in a
    schedule's name are escaped."""
    name = "two\nlines\x1b[31m"
    jobs = node.queue("q/")
    jobs.schedule(name, "job", every=9_000_000_000).close()
    node["q/.schedules/not a record"] = "text"
    expected = [{"name": name, "when": "every 9000000000 s", "last": None, "next": "2255-03-14T16:00:00+00:00"}]
    lines = stdout_of(node, "jobs", "q/").splitlines()
    assert lines[-2].split() == ["SCHEDULE", "WHEN", "LAST", "NEXT"] and lines[-1].endswith(expected[0]["next"])
    assert all(line.isprintable() for line in lines)
    with cluster(tmp_path / "other", 1, timeout=30) as (other,):
        stdout_of(other, "import", "-", given=run(node, "export").stdout_bytes)
        for each in (node, other):
            listed = json.loads(stdout_of(each, "jobs", "q/", "--json"))
            assert (len(listed["jobs"]), listed["schedules"]) == (3, expected)


@pytest.mark.parametrize(
    ("codec", "when"),
    [
        (SimpleNamespace(encode=lambda value: json.dumps(value).encode(), decode=json.loads), "every 60 s"),
        (SimpleNamespace(encode=pickle.dumps, decode=pickle.loads), None),
    ],
    ids=["JSON", "pickle"],
)
def test_schedules_and_a_custom_codec(tmp_path, codec, when):
    """`jobs` lists a schedule that was written with a custom codec. A node without that codec shows at least the name,
    and a record that can't be decoded doesn't hide the others."""

    def listed(node):
        assert stdout_of(node, "jobs", "q/").splitlines()[-1].startswith("tick")
        return [
            (each["name"], each["when"]) for each in json.loads(stdout_of(node, "jobs", "q/", "--json"))["schedules"]
        ]

    # The node has the codec. A program without it adds a record that is no schedule.
    with cluster(tmp_path, 1, codec=codec, timeout=30) as (node,):
        node.queue("q/").schedule("tick", 1, every=60).close()
        with ReplicatedDict.connect(node.status().address, timeout=30) as plain:
            plain["q/.schedules/bad"] = 1
        assert listed(node) == [("tick", "every 60 s")]

    # Only the program has the codec. The node can still read JSON, but not a pickle.
    with cluster(tmp_path / "plain", 1, timeout=30) as (node,):
        with ReplicatedDict.connect(node.status().address, codec=codec, timeout=30) as program:
            program.queue("q/").schedule("tick", 1, every=60).close()
        assert listed(node) == [("tick", when)]


def test_an_export_keeps_the_state_of_each_job(node, tmp_path):
    """Jobs keep their state through `export` and `import`, except that a running job waits again. Importing twice is
    the same as importing once."""
    jobs = node.queue("q/")
    jobs.put("running", priority=-1)
    with jobs.get():
        exported = run(node, "export").stdout_bytes
        expected = jobs.scan()

    # The fixture has a failed, a plain and a delayed job, and the fourth was running. Line 0 is the export's header.
    expected[3] = expected[3]._replace(state="waiting")
    lines = [json.loads(line) for line in exported.splitlines()]
    assert lines[2]["job"] == {} and 86_000 < lines[3]["job"]["delay"] < 86_401
    with cluster(tmp_path / "other", 1, timeout=30) as (other,):
        for _ in range(2):
            stdout_of(other, "import", "-", "--prefix", "x/", given=exported)
            assert other.queue("x/q/").scan() == expected

        # The name "v" still belongs to job 3. The failed job's name "u" is free, so it gets a new job.
        assert [other.queue("x/q/").put(0, unique=name) for name in "vu"] == [3, 5]


@pytest.mark.parametrize(
    "wrong", [{"key": "k"}, *({"job": job} for job in ([], {"state": "done"}, {"delay": -1}, {"error": "\udc80"}))]
)
def test_an_invalid_job_is_refused_with_its_line(node, wrong):
    """If an export has an invalid job, `import` names its line and imports nothing."""
    entry = {"key": "r/0000000000000001", "value": 1, "job": {"priority": 1}} | wrong
    refused = run(node, "import", "-", given="\n".join(map(json.dumps, (BEGIN, entry, END))).encode())
    assert refused.exit_code == 1 and "line 2" in refused.stderr and len(node) == 3
