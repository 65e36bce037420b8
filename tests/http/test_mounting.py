"""The API alone and inside other applications: root paths, and writes from other sites."""

from itertools import product

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Mount
from starlette.testclient import TestClient

from replidict.http import asgi
from tests.support.http import assert_problem, client_of, manual_block, request
from tests.support.http import port as port


def in_starlette(store, prefix):
    return Starlette(routes=[Mount(prefix, store)])


def in_django(store, prefix):
    names = {}
    exec(manual_block("def with_replidict"), names)
    return names["with_replidict"](Response(status_code=404), store, prefix)


@pytest.mark.parametrize(("mount", "prefix"), [(None, ""), (in_starlette, "/kv"), (in_django, "/replidict")])
@pytest.mark.parametrize(("root", "in_path"), [("/api/v1", "/api/v1"), ("/api/v1", ""), ("/health", "")])
def test_a_root_path_changes_no_key_or_route(d, mount, prefix, root, in_path):
    """uvicorn puts its root path in front of the path, and other servers don't."""
    store = asgi(d, token="token")
    client = TestClient(mount(store, prefix) if mount else store, root_path=root)
    base = in_path + prefix
    assert [client.get(base + path).status_code for path in ("/", "/healthz", "/kv")] == [200, 200, 401]
    client.headers["Authorization"] = "Bearer token"
    for key in ("staging/database", "kv/a%2Fb", ""):
        assert client.put(f"{base}/kv/{key}").status_code == 204
    assert client.put(f"{base}/kv%2Fa/b").status_code == 404
    assert list(d) == ["staging/database", "kv/a/b", ""]


def test_other_sites_can_not_write_to_the_server(d, port):
    """Without a token, only programs and the server's own pages may write. Links from other sites still work."""
    for site, mode in product(["cross-site", "same-site"], ["no-cors", "cors", "navigate"]):
        headers = {"Sec-Fetch-Site": site, "Sec-Fetch-Mode": mode}
        for path in ("/kv/k?increment=1", "/transaction"):
            assert request(port, "POST", path, headers=headers)[0] == 403
        assert request(port, "GET", "/", headers=headers)[0] == 200
    for headers in ({}, {"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example"}):
        assert request(port, "POST", "/kv/k?increment=1", headers=headers)[0] == 200
    assert d == {"k": 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "mode", "content_type", "status"),
    [
        ("PUT", "cors", "text/plain", 204),
        ("DELETE", "cors", "", 204),
        ("POST", "cors", "application/json", 200),
        ("POST", "cors", "Application/JSON; charset=utf-8", 200),
        ("POST", "cors", "application/octet-stream", 200),
        ("POST", "cors", "", 403),
        ("POST", "cors", "Text/Plain; application/json", 403),
        ("POST", "cors", "multipart/form-data; boundary=x", 403),
        ("POST", "cors", "application/x-www-form-urlencoded", 403),
        ("POST", "no-cors", "text/ping", 403),
    ],
)
def test_other_sites_write_only_after_a_preflight(d, port, method, mode, content_type, status):
    """The server accepts the writes that a browser sends only if a proxy has allowed them."""
    d["k"] = 0
    headers = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": mode, "Content-Type": content_type}
    path = "/kv/k?increment=1" if method == "POST" else "/kv/k"
    assert request(port, method, path, headers=headers)[0] == status


@pytest.mark.parametrize(
    ("origin", "headers", "status"),
    [
        ("http://localhost:8001", {}, 200),
        ("http://localhost:8001", {"Host": "LocalHost:8001"}, 200),
        ("http://[::1]:8001", {"Host": "[::1]:8001"}, 200),
        ("http://localhost:3000", {}, 403),
        ("https://shop.example", {}, 403),
        ("null", {}, 403),
        ("https://shop.example", {"Content-Type": "text/plain; application/json"}, 403),
        ("https://shop.example", {"Content-Type": "text/ping"}, 403),
        ("https://shop.example", {"Content-Type": "application/json"}, 200),
        ("http://proxy.example", {"X-Forwarded-Host": "proxy.example"}, 200),
        ("http://proxy.example:81", {"X-Forwarded-Host": "proxy.example:81, inner.example"}, 200),
        ("https://shop.example", {"X-Forwarded-Host": "proxy.example"}, 403),
    ],
)
def test_without_fetch_metadata_the_origin_must_be_the_host(d, origin, headers, status):
    """If a browser sends no `Sec-Fetch-Site`, a page may write if it has the server's address or that of its proxy,
    or if its request has needed a preflight."""
    with client_of(d) as client:
        assert client.post("/kv/k?increment=1", headers={"Origin": origin} | headers).status_code == status
    assert ("k" in d) == (status == 200)


def test_other_sites_write_with_a_token(d):
    """A token allows a write from anywhere, because a browser never adds it by itself."""
    foreign = {"Sec-Fetch-Site": "cross-site", "Origin": "https://shop.example"}
    with client_of(d, token="token") as client:
        assert_problem(client.post("/kv/k?increment=1", headers=foreign), "bad-token")
        assert client.post("/kv/k?increment=1", headers=foreign | {"Authorization": "Bearer token"}).text == "1"
