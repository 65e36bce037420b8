"""What 1.3.3 has stored under prefixes that are now refused."""

import subprocess
import sys

import pytest

from replidict import ReplicatedDict
from tests.compat.old_release import sources

PROGRAM = """
import sys
import replidict

assert replidict.__version__ == "1.3.3"
with replidict.ReplicatedDict(sys.argv[1]) as d:
    d.sub("user").update(ann=1, bob=2)
    d.create_token("app", read="flag", write="user")
    d.set_quota("cache", "1MB", evict=True)
    d.set_quota("uploads/*", "1MB")
"""


@pytest.mark.slow
def test_keys_tokens_and_quotas_can_be_read_changed_and_removed(tmp_path):
    """Only the sub-dict needs `partial=True`. Tokens and quotas keep their prefixes."""
    subprocess.run([sys.executable, "-Wignore", "-c", PROGRAM, tmp_path], cwd=sources("1.3.3"), check=True, timeout=120)
    with ReplicatedDict(tmp_path) as d:
        users = d.sub("user", partial=True)
        users["ann"] = 3
        assert users.snapshot() == {"ann": 3, "bob": 2}
        users.clear()

        d.update_token("app", write=["user", "mail/"])
        assert [(each.read, each.write) for each in d.tokens()] == [(("flag",), ("user", "mail/"))]
        d.revoke_token("app")

        d.set_quota("cache", "2MB")
        d.set_quota("uploads/*", None)
        assert [(each.prefix, each.max_bytes, each.evict) for each in d.quotas()] == [("cache", 2_000_000, True)]
        d.set_quota("cache", None)
        assert not d and not d.tokens() and not d.quotas()
