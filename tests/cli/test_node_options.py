"""`replidict serve --option` sets any field of `Options`."""

from dataclasses import asdict
from datetime import timedelta

import pytest
from click.testing import CliRunner

from replidict import Options
from replidict.cli.main import main
from replidict.cli.options import Seconds
from replidict.http import server


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Return the options with which the command would run its node, or its error."""

    def run(*arguments, **environment):
        started = []
        monkeypatch.setattr(server, "run", lambda *given: started.append(given[4]))
        monkeypatch.setattr("logging.basicConfig", lambda **given: None)
        usual = ["serve", "--addr", "127.0.0.1:1", "--http", "127.0.0.1:2", "--bootstrap", "--data", str(tmp_path)]
        result = CliRunner().invoke(main, [*usual, *arguments], env=environment)
        assert result.exit_code == (0 if started else 2), result.output
        return started[0] if started else result.stderr

    return run


def test_every_option_can_be_set(serve):
    """`serve --option NAME=VALUE` sets every field of `Options`, with values written as Python prints them."""
    wanted = Options(durability="process", lease_reads=True, switch_interval=None, heartbeat=0.05, max_feature_level=8)
    assert serve(*(f"--option={name}={value}" for name, value in asdict(wanted).items())) == wanted


def test_options_combine_with_flags(serve):
    """`--option` can be combined with other flags, and overrides the environment. Its name may have dashes, and a size
    may have a unit."""
    found = serve("--heartbeat=0.05", "--option=max-dict-bytes=2MiB", REPLIDICT_MAX_DICT_BYTES="1GB")
    assert found == Options(heartbeat=0.05, max_dict_bytes=2 << 20)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("7200", 7200),
        ("1e3", 1000),
        ("500ms", 0.5),
        ("1h30m", 5400),
        ("1.5H", 5400),
        ("30d", 30 * 86400),
        ("2 mins", 120),
    ],
)
def test_a_duration_may_have_units(serve, text, seconds):
    """A duration may be a number of seconds or have units, both in a flag of its own and in `--option`."""
    found = serve("--archive-retain", text, f"--option=forget_after={text}")
    assert found.archive_retain == found.forget_after == Seconds(0)(text) == seconds


@pytest.mark.parametrize("text", ["3M", "1 month", "1h30", "1,5h", "1:30", "-5m", "d", ""])
def test_a_duration_is_never_guessed(serve, text):
    """`serve` refuses an ambiguous or malformed duration. Reading "3M" as three minutes would delete the archive's
    history."""
    assert f"{text!r} is not a duration" in serve(f"--archive-retain={text}")


@pytest.mark.parametrize("flag", ["--archive-retain", "--option=archive_retain"])
def test_a_retention_of_6m_is_ambiguous(serve, flag):
    """For `archive_retain`, "6m" gets a message that suggests "6min", because backup tools read it as six months."""
    assert "6min" in str(serve(f"{flag}=6m"))


@pytest.mark.filterwarnings("always:.* is read as")
@pytest.mark.parametrize(
    ("flags", "read", "advice"),
    [
        (["--forget-after=24"], {"forget_after": 24}, "24h"),
        (["--election-timeout=1000"], {"election_timeout": 1000}, "1000ms"),
        (["--heartbeat=100", "--election-timeout=300s"], {"heartbeat": 100, "election_timeout": 300}, "100ms"),
        (["--max-dict-bytes=512"], {"max_dict_bytes": 512}, "512MiB or 512B"),
    ],
)
def test_a_number_that_seems_to_lack_its_unit_is_warned_of(serve, monkeypatch, flags, read, advice):
    """If a number without a unit is implausible as seconds or bytes, `serve` still reads it that way, as earlier
    releases did, and prints one warning that suggests a unit."""
    warned = []
    monkeypatch.setattr("replidict.cli.output._show_warning", lambda message, *_: warned.append(str(message)))
    assert serve(*flags) == Options(**read)
    assert len(warned) == 1 and advice in warned[0]


@pytest.mark.parametrize("flag", ["--archive-retain", "--option=archive_retain"])
@pytest.mark.parametrize("number", [7, 365, 730])
def test_a_retention_that_seems_to_be_in_days_is_refused(serve, flag, number):
    """The error says how to write days, and how to write seconds."""
    assert f"history would be deleted: write {number}d or {number}s" in serve(f"{flag}={number}")


def test_a_program_must_say_whether_a_short_retention_is_in_days():
    """`Options(archive_retain=7)` would mean 7 seconds. A `timedelta` says that this is meant."""
    with pytest.raises(ValueError, match=r"7 seconds.*give timedelta\(days=7\)"):
        Options(archive_retain=7)
    assert Options(archive_retain=timedelta(seconds=7)).archive_retain == 7


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ("max_level=5", "'max_level=5': there is no such option. Did you mean max_feature_level?"),
        ("x=5", "The options are heartbeat, "),
        ("lease_reads", "write NAME=VALUE"),
        ("lease_reads=maybe", "'lease_reads=maybe': 'maybe' is not a valid boolean"),
        ("lease_reads=", "write NAME=VALUE"),
        ("log_retain=none", "'log_retain=none': 'none' is not a valid integer"),
        ("history_bytes=lots", "'history_bytes=lots': 'lots' is not a size"),
        ("durability=never", "durability='never'): must be 'fsync' or 'process'"),
        ("heartbeat=0.01", "heartbeat is given twice"),
    ],
)
def test_a_mistake_is_named(serve, given, error):
    """`serve` refuses an unknown, malformed or repeated `--option` with an error that names the mistake."""
    assert error in serve("--heartbeat=0.05", "--option", given)
