"""What happens when a node's process runs out of memory."""

import subprocess
import sys
from pathlib import Path

import pytest

from replidict import ReplicatedDict

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="needs /proc to measure the memory in use"),
]

FILL = """
import logging, resource, sys
import replidict
logging.disable(logging.CRITICAL)
d = replidict.ReplicatedDict(sys.argv[1])
used = int(open("/proc/self/statm").read().split()[0]) * 4096
resource.setrlimit(resource.RLIMIT_AS, (used + int(sys.argv[2]), -1))
n = 0
try:
    while True:
        d[n] = bytes([n % 256]) * 2_000_000
        n += 1
except (MemoryError, replidict.ReplidictError):
    pass
resource.setrlimit(resource.RLIMIT_AS, (-1, -1))
print(n)
d.close()
"""


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("room", [24_000_000, 31_000_000, 38_000_000, 45_000_000])
def test_no_memory_left(tmp_path: Path, room: int) -> None:
    """If a process runs out of memory, calls fail or its node stops, but everything that was acknowledged is intact
    afterwards."""
    done = subprocess.run(
        [sys.executable, "-c", FILL, str(tmp_path), str(room)], capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr
    count = int(done.stdout)
    with ReplicatedDict[int, bytes](tmp_path) as d:
        assert all(d[n] == bytes([n % 256]) * 2_000_000 for n in range(count))
        assert len(d) - count in (0, 1)  # the last one may have been applied without an answer


ENCODE = """
import resource
from replidict.fsm.values.codec import encode
data = b"x" * 50_000_000
used = int(open("/proc/self/statm").read().split()[0]) * 4096
resource.setrlimit(resource.RLIMIT_AS, (used + 20_000_000, -1))
for value in (data, [data], {"a": data}, (data,)):
    try:
        encode(value)
    except MemoryError:
        print("no memory")
"""


def test_a_value_too_large_for_memory() -> None:
    """Encoding a value that doesn't fit into memory raises `MemoryError`, and the process goes on."""
    done = subprocess.run([sys.executable, "-c", ENCODE], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "no memory\n" * 4), done.stderr
