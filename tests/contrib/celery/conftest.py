"""A node in this process, and URLs for it."""

from dataclasses import replace

import pytest
from kombu import pools

from replidict import ReplicatedDict
from replidict.contrib.opened import close_all
from tests.support.clusters import QUICK, free_addresses
from tests.support.wire import SECRET


@pytest.fixture
def max_feature_level():
    return None


@pytest.fixture
def history_entries():
    return QUICK.history_entries


@pytest.fixture
def node(tmp_path, request, max_feature_level, history_entries):
    """A dict with a single node. The fixture's optional parameter is its `max_dict_bytes`."""
    options = replace(QUICK, max_dict_bytes=getattr(request, "param", None), max_feature_level=max_feature_level)
    options = replace(options, history_entries=history_entries)
    with ReplicatedDict(
        tmp_path / "node", address=free_addresses(1)[0], secret=SECRET, options=options, timeout=60
    ) as d:
        d.barrier()
        yield d
        pools.reset()
        close_all()


def url_with(node, file, text):
    file.write_text(text)
    return f"replidict://?connect={node.status().address}&timeout=60&ttl=600&{file.name}_file={file}"


@pytest.fixture
def url(node, tmp_path):
    return url_with(node, tmp_path / "secret", SECRET)


@pytest.fixture
def token_url(node, tmp_path):
    return url_with(node, tmp_path / "token", node.create_token("celery", write="celery/"))
