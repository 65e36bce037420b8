"""The files of an archive."""

import msgspec
import pytest

from replidict import StorageError
from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import Entry
from replidict.storage.archive.files import Owner, encode_segment, listing, read_segment, snapshot_name
from replidict.storage.archive.places import Folder
from replidict.storage.archive.stamps import Stamp, Stamper, stamp_of, stamped

STAMP = Stamp(1_800_000_000.5, 0.0, 0.0, 7)
BATCH = cmd.Batch(1, 1, 0, [cmd.Put(b"key", b"value")])
ENTRIES = [Entry(5, 1, cmd.NO_OP), Entry(6, 1, stamped(cmd.encode(BATCH), STAMP))]


@pytest.mark.parametrize("compress", [False, True])
def test_names_say_what_files_cover(tmp_path, compress):
    """A listing finds segments and snapshots in any subfolder, and ignores other files."""
    place = Folder(tmp_path / "new")
    assert place.names() == []
    name, content = encode_segment(ENTRIES, Owner("a", "1") if compress else None)
    place.write(f"day/{name}", content)
    place.write(snapshot_name(4, 2, 1_700_000_000.9), b"")
    place.write("notes.txt", b"")
    (snapshot,), (segment,) = listing(place.names())
    assert (snapshot[1:], segment[1:]) == ((4, 2, 1_700_000_000), (5, 6, 1_800_000_001))
    assert read_segment(place, segment) == ENTRIES


def test_any_damage_to_a_segment_is_noticed(tmp_path):
    """The error names the file, whichever byte is changed, and wherever the file is cut off."""
    name, content = encode_segment(ENTRIES)
    (segment,) = listing([name]).segments
    flipped = [content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :] for at in range(len(content))]
    for damaged in [*flipped, *(content[:at] for at in range(len(content))), encode_segment(ENTRIES[1:])[1]]:
        (tmp_path / name).write_bytes(damaged)
        with pytest.raises(StorageError, match=f"{name}: damaged"):
            read_segment(Folder(tmp_path), segment)


@pytest.mark.parametrize("command", [BATCH, cmd.TimedBatch(1, 1, 0, []), cmd.Tick(5)])
def test_a_stamp_does_not_change_a_command(command):
    """A stamped command decodes as before."""
    plain = cmd.encode(command)
    assert cmd.decode(stamped(plain, STAMP)) == command
    assert (stamp_of(plain), stamp_of(stamped(plain, STAMP))) == (None, STAMP)


def test_a_value_is_never_taken_for_a_stamp():
    """Not even if it ends with the bytes of one."""
    value = stamped(cmd.NO_OP, STAMP)
    assert stamp_of(cmd.encode(msgspec.structs.replace(BATCH, operations=[cmd.Put(b"key", value)]))) is None


def test_only_the_leader_can_stamp():
    """The leader stamps the first write of each second with the time, and removes a stamp that a program has forged."""
    stamper = Stamper(lambda: 7, lambda: STAMP.time)  # with the cluster's clock and the wall clock
    forged = stamped(cmd.encode(BATCH), STAMP._replace(time=4e9))
    # The same write arrives twice within a second, in term 1.
    assert [stamp_of(stamper(forged, 1)) for _ in range(2)] == [STAMP, None]
