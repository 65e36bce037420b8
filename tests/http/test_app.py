"""The HTTP API, one request at a time: values, keys, conditions, listings, transactions, expiry and errors."""

import datetime as dt
import json
from decimal import Decimal
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from prometheus_client.parser import text_string_to_metric_families
from starlette.routing import Route
from starlette.testclient import TestClient

import replidict
from replidict import Options, ReplicatedDict
from replidict.fsm.values.codec import encode, encode_key
from replidict.http import app as app_module
from replidict.http.app import METHODS, ROUTES, asgi
from replidict.http.problems import PROBLEMS, problem_of
from tests.support.clusters import Dict, cluster, wait_until
from tests.support.http import BASE, app_of, assert_problem, client_of, path_of
from tests.support.http import client as client

# -- values ---------------------------------------------------------------------------------------------------------


def test_bodies_are_text_or_bytes(d: Dict, client: TestClient) -> None:
    """A UTF-8 body is stored as a str. Any other body is stored as bytes, and so is one that is sent as
    application/octet-stream. GET returns the same bytes."""
    form = "application/x-www-form-urlencoded"
    stream = "Application/Octet-Stream; x=y"
    for body, sent_as, kind, content_type in (
        (b"distributed", form, str, "text/plain; charset=utf-8"),
        (b"", form, str, "text/plain; charset=utf-8"),
        ("ä€𝄞\0\r\n".encode(), form, str, "text/plain; charset=utf-8"),
        (b'{"a": 1}', form, str, "text/plain; charset=utf-8"),
        (b"\xff\x00", form, bytes, "application/octet-stream"),
        (b"\xed\xa0\x80", form, bytes, "application/octet-stream"),
        (b"abc", stream, bytes, "application/octet-stream"),
    ):
        client.put("/kv/k", content=body, headers={"Content-Type": sent_as})
        assert type(d["k"]) is kind and d["k"] == (body if kind is bytes else body.decode())
        response = client.get("/kv/k")
        assert (response.content, response.headers["Content-Type"]) == (body, content_type)


def test_a_json_body_is_parsed_on_request(d: Dict, client: TestClient) -> None:
    for value in ({"name": "Ann", "tags": [1, 2.5, None]}, "text", None, 2**70):
        assert client.put("/kv/k?type=json", content=json.dumps(value)).status_code == 204
        assert d == {"k": value}
    assert client.put("/kv/new?type=json&ttl=600", content="[]", headers={"If-None-Match": "*"}).status_code == 201
    assert d["new"] == [] and d.ttl("new") is not None


def test_malformed_json_is_not_stored(d: Dict, client: TestClient) -> None:
    nested = [b"[" * depth + b"]" * depth for depth in (100, 100_000)]
    for body in (b"", b"{", b"NaN", b"1e999", b'{"a": 1, "a": 2}', b"1 2", b'"\xff"', b"1" * 10_000, *nested):
        assert client.put("/kv/k?type=json", content=body).status_code == 400, body[:20]
    assert client.put("/kv/k?type=yaml", content="1").status_code == 400
    assert not d


def test_a_typed_sub_dict_is_served_as_plain_data(d: Dict) -> None:
    class Point(NamedTuple):
        x: int
        y: int

    points = d.sub("p/", type=Point)
    with client_of(points, token=TOKEN) as client:
        client.headers["Authorization"] = f"Bearer {TOKEN}"
        assert client.put("/kv/k?type=json", content='{"x": 1, "y": 2}').status_code == 204
        assert points["k"] == Point(1, 2)
        assert client.get("/kv/k").json() == {"x": 1, "y": 2}


def test_the_dict_may_be_one_for_coroutines(d: Dict) -> None:
    """`asgi` also accepts the dict that `replidict.aio.open` returns. Anything else raises `TypeError` at once."""
    with TestClient(asgi(d.aio, token=TOKEN), headers={"Authorization": f"Bearer {TOKEN}"}) as client:
        assert client.put("/kv/k", content="v").status_code == 204
        assert d == {"k": "v"}
        assert client.get("/kv/k").text == "v"
    wrong: Any
    for wrong in ({}, "data", None):
        with pytest.raises(TypeError, match="not a replidict dict"):
            asgi(wrong, token=TOKEN)


def test_a_sub_dict_is_all_that_its_clients_reach(d: Dict) -> None:
    """If the app serves a sub-dict, HTTP clients see only the keys under its prefix, and without the prefix. That
    includes listings and transactions."""
    with client_of(d.sub("p/")) as client:
        d.update({"a": "secret", "p/b": 1})
        assert client.get("/kv").json() == {"keys": ["b"], "next": None}
        assert client.get("/kv?limit=1&after=a").json()["keys"] == ["b"]
        operations = [{"op": "set", "key": "a", "value": 2}, {"op": "increment", "key": "b"}]
        assert client.post("/transaction", json={"operations": operations}).status_code == 200
        assert d == {"a": "secret", "p/a": 2, "p/b": 2}
        stale = {"operations": [{"op": "delete", "key": "a"}], "compare": [{"key": "a", "absent": True}]}
        assert client.post("/transaction", json=stale).json()["keys"] == ["a"]


def test_other_values_are_shown_as_json(d: Dict, client: TestClient) -> None:
    """GET returns values of other types, which Python programs wrote, as JSON, and a bytearray as its bytes. It refuses
    values that JSON can't represent exactly, such as NaN or a dict whose keys are numbers."""
    values: list[tuple[Any, str]] = [
        (None, "null"),
        (True, "true"),
        (1.5, "1.5"),
        ("\ud800", r'"\ud800"'),
        ([1, "a", [None]], '[1, "a", [null]]'),
        ((1, (2,)), "[1, [2]]"),
        ({"b": 1, "a": {"c": 2}}, '{"b": 1, "a": {"c": 2}}'),
        (frozendict(b=1, a=frozendict(c=10**30)), '{"b": 1, "a": {"c": 1' + "0" * 30 + "}}"),
        ({3, 1, 2}, "[1, 2, 3]"),
        (frozenset({"b", "a"}), '["a", "b"]'),
        (Decimal("9.90"), '"9.90"'),
        (UUID(int=1), '"00000000-0000-0000-0000-000000000001"'),
        (dt.datetime(2024, 2, 29, 1, 2, tzinfo=dt.UTC), '"2024-02-29T01:02:00Z"'),
        (dt.date(2024, 2, 29), '"2024-02-29"'),
        (dt.time(1, 2), '"01:02:00"'),
        (dt.timedelta(hours=1, seconds=2), '"PT3602S"'),
        ({"raw": b"\xff"}, '{"raw": "/w=="}'),
        ([-(10**5000), True], "[-1" + "0" * 5000 + ", true]"),  # more digits than `str` converts
    ]
    for value, shown in values:
        d["k"] = value
        response = client.get("/kv/k")
        assert (response.status_code, response.text) == (200, shown)
        assert response.headers["Content-Type"] == "application/json"
    d["k"] = bytearray(b"\xff")
    assert client.get("/kv/k").content == b"\xff"
    for value in (float("nan"), [float("-inf")], {1: "a"}, {(): 1}, [{"a": {2: 3}}]):
        d["k"] = value
        assert "read it with Python" in assert_problem(client.get("/kv/k"), "not-representable", 406)


def test_only_a_client_that_accepts_a_literal_gets_one(d, client):
    """With the Accept header of the status page, a value that JSON can't represent is sent as a Python literal, which a
    cache must not give to other clients. All other values are sent as usual."""
    deep = {404: "größe"}
    for _ in range(60):
        deep = [deep]
    d.update({"deep": deep, "large": [deep] * 1000, "plain": (1, None)})
    headers = {"Accept": "*/*, text/x-python"}
    for key in ("deep", "large"):
        response = client.get(f"/kv/{key}", headers=headers)
        assert (response.text, response.headers["Vary"]) == (repr(d[key]), "Accept")
        assert_problem(client.get(f"/kv/{key}", headers={"Accept": "text/*, */*"}), "not-representable", 406)
    assert client.get("/kv/plain", headers=headers).text == "[1, null]"


# -- keys -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_keys_are_any_text(d: Dict, client: TestClient) -> None:
    """A key is the part of the path after /kv/, percent-decoded once."""
    for key in ("a/b", "/", "//a//", "", ".", "..", "a/../b", "ä", "a b", "a+b", "%2F", "?", "#", "\n", "a\n", "\0"):
        assert client.put(path_of(key), content="v").status_code == 204
        assert d.snapshot() == {key: "v"}
        assert client.get(path_of(key)).text == "v"
        assert client.delete(path_of(key)).status_code == 204


def test_paths_name_only_text_keys(d: Dict, client: TestClient) -> None:
    """Paths only name keys of type str: a path that is not UTF-8 is refused, and /kv/1 is not the number 1."""
    d.update({"\ufffd": "other", "a\ufffd": "other", 1: "number"})
    for method, path in product(["GET", "PUT", "DELETE"], ["/kv/%ff", "/kv/a%C3", "/kv/%ed%a0%80"]):
        assert_problem(client.request(method, path), "bad-argument", 400)
    assert client.get("/kv/1").status_code == 404
    assert_problem(client.get("/kv%2F1"), None, 404)
    assert len(d) == 3


def test_long_keys(tmp_path: Path) -> None:
    """A key may be as long as the dict allows; one byte more is refused with 414."""
    options = Options(max_key_bytes=1000)
    with ReplicatedDict[Any, Any](tmp_path, options=options) as d, client_of(d) as client:
        longest_key = "ä" * 498 + "a"
        assert len(encode_key(longest_key)) == options.max_key_bytes
        for method in ("PUT", "GET", "DELETE"):
            assert client.request(method, path_of(longest_key), content=b"v").is_success
            assert_problem(client.request(method, path_of(longest_key + "a"), content=b"v"), "key-too-long", 414)


def test_largest_values(d: Dict, client: TestClient) -> None:
    """A value may be as large as the dict allows; one byte more is refused with 413, with or without a
    Content-Length."""
    largest_value = b"x" * (Options().max_value_bytes - 5)
    assert len(encode(largest_value)) == Options().max_value_bytes
    assert client.put("/kv/k", content=largest_value).status_code == 204
    assert client.get("/kv/k").content == largest_value
    for content in (largest_value + b"x", iter([largest_value, b"x"]), iter([b"y"] * 10 + [largest_value])):
        assert_problem(client.put("/kv/k", content=content), "body-too-large", 413)
    assert d["k"] == largest_value.decode()


# -- conditions -----------------------------------------------------------------------------------------------------


def test_a_conditional_put(d: Dict, client: TestClient) -> None:
    """With `If-Match`, PUT replaces only the value that has this ETag. With `If-None-Match: *`, it only creates keys.
    An ETag that is outdated, weak or invalid matches nothing, and nothing is written."""
    first = client.put("/kv/k", content="a").headers["ETag"]
    assert first == client.get("/kv/k").headers["ETag"] == '"1"'
    assert client.put("/kv/k", content="b", headers={"If-Match": first}).status_code == 204
    assert client.put("/kv/new", content="c", headers={"If-None-Match": "*"}).status_code == 201
    tags: list[Any] = [first, 'W/"2"', '"02"', '"+2"', '"x"', '""', f'"{2**63}"', f'"{10**30}"', '"\u0662"'.encode()]
    for headers in ({"If-None-Match": "*"}, *({"If-Match": tag} for tag in tags)):
        assert_problem(client.put("/kv/k", content="d", headers=headers), "precondition-failed", 412)
    assert_problem(client.put("/kv/absent", content="d", headers={"If-Match": first}), "precondition-failed", 412)
    assert d == {"k": "b", "new": "c"}


def test_conditional_writes_need_no_read_in_between(d: Dict, client: TestClient) -> None:
    """A conditional PUT returns the new ETag. With `If-Match`, DELETE removes only the value that has this ETag."""
    first = client.put("/kv/k", content="a", headers={"If-None-Match": "*"}).headers["ETag"]
    second = client.put("/kv/k", content="b", headers={"If-Match": first}).headers["ETag"]
    for tag in (first, f"W/{second}", '"x"', '"0"'):
        assert_problem(client.delete("/kv/k", headers={"If-Match": tag}), "precondition-failed", 412)
    assert client.get("/kv/k").headers["ETag"] == second
    assert client.delete("/kv/k", headers={"If-Match": second}).status_code == 204 and d == {}
    assert_problem(client.delete("/kv/k", headers={"If-Match": second}), "precondition-failed", 412)


def test_malformed_conditions(d: Dict, client: TestClient) -> None:
    """A malformed condition is refused, not ignored. The error shows an example, because the quotes are easily
    forgotten."""
    d["k"] = "a"
    texts = ["1", "", '"1', '"1" "2"', "'1'", '*, "1"', 'w/"1"']
    for text, method, name in product(texts, ["GET", "PUT", "DELETE"], ["If-Match", "If-None-Match"]):
        assert '"17"' in assert_problem(client.request(method, "/kv/k", headers={name: text}), "bad-argument", 400)
    assert d == {"k": "a"}


def test_get_if_none_match(d: Dict, client: TestClient) -> None:
    """GET with `If-None-Match` returns 304 without a body if the ETag is current, and the value otherwise."""
    d["k"] = "a"
    for tags in ('"1"', '"7", "1"', 'W/"1"', "*"):
        response = client.get("/kv/k", headers={"If-None-Match": tags})
        assert (response.status_code, response.content, response.headers["ETag"]) == (304, b"", '"1"')
    assert client.get("/kv/k", headers={"If-None-Match": '"2"'}).text == "a"
    for tags in ('"1"', "*", '"None"'):
        assert_problem(client.get("/kv/absent", headers={"If-None-Match": tags}), "key-absent")


def test_get_if_match(d: Dict, client: TestClient) -> None:
    """GET with `If-Match` returns the value only if it has this ETag."""
    d["k"] = "a"
    for tags in ('"1"', "*", '"2", "1"'):
        assert client.get("/kv/k", headers={"If-Match": tags}).text == "a"
    assert_problem(client.get("/kv/k", headers={"If-Match": '"2"'}), "precondition-failed", 412)
    assert_problem(client.get("/kv/absent", headers={"If-Match": "*"}), "precondition-failed", 412)


def test_an_etag_that_a_proxy_has_made_weak(d: Dict, client: TestClient) -> None:
    """A weak ETag never satisfies `If-Match`. The error says where it comes from, and what to send instead."""
    d["k"] = "a"
    for method in ("GET", "PUT"):
        response = client.request(method, "/kv/k", headers={"If-Match": 'W/"1"'})
        assert "without the W/" in assert_problem(response, "precondition-failed", 412)


def test_what_cannot_be_done_in_one_step_is_refused(d: Dict, client: TestClient) -> None:
    """A condition that can't be checked atomically with the write is refused, and nothing is written."""
    d["k"] = "a"
    refused: list[tuple[str, Any, str]] = [
        ("DELETE", {"If-Match": '"1", "2"'}, "any-revision"),
        ("DELETE", {"If-Match": "*"}, "conditional-delete"),
        ("DELETE", {"If-None-Match": "*"}, "conditional-delete"),
        ("POST", {"If-Match": '"1"'}, "bad-argument"),
        ("PUT", {"If-Match": "*"}, "any-revision"),
        ("PUT", {"If-Match": '"1", "2"'}, "any-revision"),
        ("PUT", {"If-None-Match": '"2"'}, "any-revision"),
        ("PUT", {"If-Match": '"1"', "If-None-Match": "*"}, "bad-argument"),
        ("PUT", {"Content-Range": "bytes 0-1/2"}, "bad-argument"),
        ("PUT", {"Content-Encoding": "gzip"}, "content-encoding"),
        ("PUT", [("Content-Encoding", "identity"), ("Content-Encoding", "gzip")], "content-encoding"),
    ]
    for method, headers, name in refused:
        path = "/kv/k?increment=1" if method == "POST" else "/kv/k"
        assert_problem(client.request(method, path, content="b", headers=headers), name)
    assert d == {"k": "a"}


# -- consistency ----------------------------------------------------------------------------------------------------


def test_reads(d: Dict, client: TestClient) -> None:
    """Every kind of read returns the value, or 404 if the key is absent. HEAD returns the headers of GET."""
    d["k"] = "a"
    for query in ("", "?consistency=local", "?consistency=linearizable", "?max_staleness=0.5"):
        assert client.get(f"/kv/k{query}").text == "a"
        assert client.get(f"/kv/absent{query}").status_code == 404
        assert client.get(f"/kv{query}").json() == {"keys": ["k"], "next": None}
    head = client.head("/kv/k")
    assert (head.status_code, head.headers["Content-Length"], head.headers["ETag"]) == (200, "1", '"1"')


def test_invalid_parameters(client: TestClient) -> None:
    """Parameters that are invalid, unknown or repeated are refused, not ignored. A path that takes none says so."""
    queries = [
        "consistency=strong", "consistency=", "max_staleness=-1", "max_staleness=nan", "max_staleness=inf",
        "max_staleness=1_0", "max_staleness=", "timeout=61", "timeout=x", "timeout=-0.1", "timeout=1&timeout=1",
        "consistancy=linearizable", "consistency=linearizable&max_staleness=1", "timeout", "%ff=1", "timeout=%ff",
        "&".join(["timeout=1"] * 40), "timeout=" + "9" * 5000, "timeout=\u0661",
    ]  # fmt: skip
    for path, query in product(["/kv/k", "/kv"], queries):
        assert len(assert_problem(client.get(f"{path}?{query}"), "bad-argument", 400)) < 200
    for limit in ("0", "1001", "-1", "x", "", "1.0", "\u0663", "9" * 5000):
        assert "limit" in assert_problem(client.get("/kv", params={"limit": limit}), "bad-argument", 400)
    for path in ("/status", "/members", "/locks"):
        assert "none" in assert_problem(client.get(f"{path}?x=1"), "bad-argument", 400)
    for method in ("PUT", "DELETE"):  # writes take no `consistency`
        assert_problem(client.request(method, "/kv/k?consistency=linearizable"), "bad-argument", 400)


# -- listings -------------------------------------------------------------------------------------------------------


def test_listing(d: Dict, client: TestClient) -> None:
    """Keys are listed by prefix, in the order of their code points, page by page. Keys that have no URL are left
    out."""
    texts = ["b", "a/2", "a/1", "", "a", "ä", "𝄞", "\uffff", "a\n"]
    d.update(dict.fromkeys([*texts, 7, b"a", ("a",), None, "a\ud800"], 1))
    assert client.get("/kv").json() == {"keys": sorted(texts), "next": None}
    assert client.get("/kv?prefix=a%2F").json()["keys"] == ["a/1", "a/2"]
    assert client.get("/kv?prefix=zz").json() == {"keys": [], "next": None}
    assert client.get("/kv?prefix=a&limit=2").json() == {"keys": ["a", "a\n"], "next": "a\n"}
    assert client.get("/kv?prefix=a&limit=2&after=a%0A").json() == {"keys": ["a/1", "a/2"], "next": None}
    assert client.get("/kv?after=%F0%9D%84%9E").json() == {"keys": [], "next": None}
    assert client.get("/kv").headers["Content-Type"] == "application/json"


def test_a_page_is_never_huge(d: Dict, client: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A page of long keys ends early, and the next page continues after its last key."""
    monkeypatch.setattr(app_module, "MAX_PAGE_BYTES", 1000)
    d.update({f"{number}" * 600: 1 for number in range(5)})
    # Two keys of 600 bytes fill a page.
    first = client.get("/kv").json()
    assert [key[0] for key in first["keys"]] == ["0", "1"]
    assert [key[0] for key in client.get("/kv", params={"after": first["next"]}).json()["keys"]] == ["2", "3"]
    d.update({f"z{number}" + "ä" * 300: 1 for number in range(5)})
    assert len(client.get("/kv?prefix=z").json()["keys"]) == 2, "bytes count, not characters"


# -- transactions and increments ------------------------------------------------------------------------------------


def test_a_transaction(d: Dict, client: TestClient) -> None:
    """If all comparisons hold, all operations are applied as one revision. Values are JSON."""
    first = d.set("a", "x")
    d["n"] = 5
    body = {
        "compare": [{"key": "a", "revision": first}, {"key": "b", "absent": True}],
        "operations": [
            {"op": "set", "key": "b", "value": {"c": [1, 2.5, None, "é"]}},
            {"op": "delete", "key": "a"},
            {"op": "delete", "key": "never there"},
            {"op": "increment", "key": "n", "by": -2},
            {"op": "increment", "key": "m", "default": 0.5},
        ],
    }
    response = client.post("/transaction", json=body)
    assert response.status_code == 200 and response.json() == {"revision": d.revision}
    assert d == {"n": 3, "b": {"c": [1, 2.5, None, "é"]}, "m": 1.5}
    assert client.get("/kv/n").headers["ETag"] == f'"{d.revision}"'


def test_a_conflict(d: Dict, client: TestClient) -> None:
    """If one comparison fails, nothing is written, and the response names the key."""
    old_revision = d.set("a", 1)
    d["a"] = 1
    for compare in ({"key": "a", "absent": True}, {"key": "a", "revision": old_revision}, {"key": "b", "revision": 0}):
        body = {"compare": [compare], "operations": [{"op": "set", "key": "c", "value": 1}]}
        response = client.post("/transaction", json=body)
        assert_problem(response, "transaction-conflict", 409)
        assert response.json()["keys"] == [compare["key"]]
        assert f"`compare` failed for {compare['key']!r}" in response.json()["detail"]
    assert d == {"a": 1}


def test_invalid_transactions(d: Dict, client: TestClient) -> None:
    """An invalid transaction, or one that is too large for a command, is refused with a reason, and nothing is
    written."""
    for body in (
        b"",
        b"[]",
        b"{}",
        b"\xff",
        b"[" * 100_000,
        b'{"operations": [], "operations": []}',
        b'{"operations": [], "compares": []}',
        b'{"operations": [{"op": "set", "key": "a"}]}',
        b'{"operations": [{"op": "append", "key": "a", "value": 1}]}',
        b'{"operations": [{"op": "set", "key": 1, "value": 1}]}',
        b'{"operations": [{"op": "set", "key": "\\ud800", "value": 1}]}',
        b'{"operations": [{"op": "set", "key": "%s", "value": 1}]}' % (b"k" * 70_000),
        b'{"operations": [{"op": "set", "key": "a", "value": NaN}]}',
        b'{"operations": [{"op": "set", "key": "a", "value": 1e999}]}',
        b'{"operations": [{"op": "increment", "key": "a", "by": true}]}',
        b'{"operations": [{"op": "increment", "key": "a", "by": "1"}]}',
        b'{"operations": [], "compare": [{"key": "a"}]}',
        b'{"operations": [], "compare": [{"key": "a", "absent": false}]}',
        b'{"operations": [], "compare": [{"key": "a", "absent": true, "revision": 1}]}',
        b'{"operations": [], "compare": [{"key": "a", "revision": -1}]}',
        b'{"operations": [], "compare": [{"key": "a", "revision": 9223372036854775808}]}',
        b'{"operations": [], "compare": [{"key": "a", "value": 1}]}',
    ):
        assert_problem(client.post("/transaction", content=body), "bad-argument", 400)
    large = {"operations": [{"op": "set", "key": f"k{number}", "value": "x" * 300_000} for number in range(4)]}
    assert "encoded" in assert_problem(client.post("/transaction", json=large), "bad-argument", 400)
    assert d == {}


def test_increment(d: Dict, client: TestClient) -> None:
    """POST adds to a number, which starts at `default`, and returns the sum as GET would. An increment that is not a
    JSON number is refused."""
    assert client.post("/kv/n?increment=1").text == "1"
    assert client.post("/kv/n?increment=-3").text == "-2"
    assert client.post("/kv/f?increment=0.5&default=2").json() == 2.5
    assert client.post("/kv/big?increment=1" + "0" * 30).json() == 10**30
    for query in (
        "", "?increment=", "?increment=x", "?increment=1_0", "?increment=NaN", "?increment=1e999", "?increment=%2B1",
        "?increment=01", "?increment=1&increment=2", "?increment=1&by=2", "?increment=" + "1" * 400,
    ):  # fmt: skip
        assert_problem(client.post("/kv/n" + query), "bad-argument", 400)
    assert d == {"n": -2, "f": 2.5, "big": 10**30}


def test_an_increment_keeps_within_its_bounds(d: Dict, client: TestClient) -> None:
    """Otherwise the response is 409 and names the key, and nothing is written. Bounds that allow nothing are a 400."""

    def order(**bounds):
        operations = [{"op": "set", "key": "order", "value": 1}, {"op": "increment", "key": "n", "by": -3, **bounds}]
        return client.post("/transaction", json={"operations": operations})

    assert client.post("/kv/n?increment=2&minimum=0&maximum=2").text == "2"
    for response in (client.post("/kv/n?increment=1&maximum=2.5"), order(minimum=0)):
        assert "is 2" in assert_problem(response, "out-of-range", 409) and response.json()["keys"] == ["n"]
    for response in (client.post("/kv/n?increment=1&minimum=9&maximum=3"), order(minimum=9, maximum=3)):
        assert_problem(response, "bad-argument", 400)
    assert d == {"n": 2}
    assert order(minimum=-1).status_code == 200 and d == {"n": -1, "order": 1}


def test_what_can_not_be_incremented(d: Dict, client: TestClient) -> None:
    """If the value is not a number, or the sum would be too large, the response is 409, and nothing is written."""
    d.update({"t": "5", "huge": 1.7e308})
    body = {"operations": [{"op": "set", "key": "x", "value": 1}, {"op": "increment", "key": "t"}]}
    for response in (client.post("/transaction", json=body), client.post("/kv/t?increment=1")):
        detail = assert_problem(response, "not-a-number", 409)
        assert "'t'" in detail and "type=json" in detail
    assert_problem(client.post("/kv/huge?increment=1.7e308"), "not-a-number", 409)
    assert d == {"t": "5", "huge": 1.7e308}


def test_only_integers_can_be_added_to_a_decimal(d: Dict, client: TestClient) -> None:
    """JSON's fractions are floats, and the refusal names that cause."""
    d["n"] = Decimal("10.00")
    body = {"operations": [{"op": "increment", "key": "n", "by": 0.5}]}
    for response in (client.post("/transaction", json=body), client.post("/kv/n?increment=0.5")):
        assert "only integers can be added to a Decimal" in assert_problem(response, "not-a-number", 409)
    assert client.post("/transaction", json={"operations": [{"op": "increment", "key": "n"}]}).status_code == 200
    assert repr(d["n"]) == "Decimal('11.00')"


# -- expiry and locks -----------------------------------------------------------------------------------------------


def test_a_ttl(d: Dict, client: TestClient) -> None:
    """PUT with `ttl=` makes a key expire, with or without a condition, and GET returns the remaining time. PUT without
    it makes the key permanent. An invalid ttl is refused."""
    assert client.put("/kv/k?ttl=15m", content="v").status_code == 204
    assert 800 < float(client.get("/kv/k").headers["Expires-In"]) <= 900.1
    etag = client.put("/kv/k", content="v").headers["ETag"]
    assert "Expires-In" not in client.get("/kv/k").headers
    assert client.put("/kv/k?ttl=900", content="w", headers={"If-Match": etag}).status_code == 204
    assert d.ttl("k") is not None
    assert client.put("/kv/new?ttl=0.2", content="w", headers={"If-None-Match": "*"}).status_code == 201
    wait_until(lambda: client.get("/kv/new").status_code == 404, "it is gone")
    for wrong in ("0", "-1", "x", "inf", "nan"):
        assert_problem(client.put(f"/kv/k?ttl={wrong}", content="v"), "bad-argument", 400)


def test_locks(d: Dict, client: TestClient) -> None:
    """GET /locks lists locks and their holders. The metrics count leases, locks, waiters and expired keys."""
    assert client.get("/locks").json() == {"locks": []}
    with d.lock("report", info="nightly") as held:
        (lock,) = client.get("/locks").json()["locks"]
        assert (lock["name"], lock["info"], lock["token"], lock["waiters"]) == ("report", "nightly", held.token, 0)
        d.set("k", "v", ttl=0.1)
        wait_until(lambda: "replidict_expired_total 1.0" in client.get("/metrics").text, "it is gone")
        page = client.get("/metrics").text
    for line in ("replidict_leases 1.0", "replidict_locks 1.0", "replidict_lock_waiters 0.0"):
        assert line in page
    assert client.get("/status").json()["locks"] == 0


# -- the node -------------------------------------------------------------------------------------------------------


def test_status_and_members(d: Dict, client: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """/status returns the result of `status()`, and /members that of `members()`."""
    assert d.wait_ready()
    status = d.status()
    monkeypatch.setattr(d, "status", lambda: status)  # its measurements, such as `gil_wait`, change even while idle
    assert client.get("/status").json() == json.loads(json.dumps(vars(status)))
    [member] = client.get("/members").json()["members"]
    assert member["address"] == "local" and member["is_leader"] and member["voter"]
    assert set(member) == set(vars(d.members()[0]))


def test_probes(d: Dict, client: TestClient) -> None:
    """A running node is healthy, and ready if it has a leader. A stopped node is neither."""
    assert client.get("/healthz").json() == {"status": "ok"}
    assert client.get("/readyz").json() == {"status": "ready"}
    d.close()
    assert_problem(client.get("/healthz"), "closed", 503)
    assert_problem(client.get("/readyz"), "closed", 503)
    assert client.get("/status").json()["role"] == "stopped"
    assert client.get("/metrics").status_code == 200


@pytest.mark.slow
def test_without_a_quorum(tmp_path: Path) -> None:
    """Without a majority, requests that need one fail within their timeout, with 503 and Retry-After. Local reads and
    health checks still work."""
    with cluster(tmp_path, 2) as (d, other), client_of(d) as client:
        d["old"] = 1
        other.close()
        wait_until(lambda: d.status().leader is None, "the node has lost its leader")
        for method, path, name in (
            ("PUT", "/kv/k?timeout=0.1", "not-committed"),
            ("DELETE", "/kv/k?timeout=0", "not-committed"),
            ("GET", "/kv/k?consistency=linearizable&timeout=0.1", "read-timeout"),
            ("GET", "/kv/k?max_staleness=0.001&timeout=0.1", "read-timeout"),
            ("GET", "/kv?consistency=linearizable&timeout=0.1", "read-timeout"),
            ("GET", "/readyz", "not-ready"),
        ):
            response = client.request(method, path, content=b"v")
            assert_problem(response, name, 503)
            assert response.headers["Retry-After"] == "1"
        assert client.get("/kv/k").status_code == 404
        assert client.get("/healthz").status_code == 200
        assert client.get("/kv").json() == {"keys": ["old"], "next": None}


def test_every_error_has_its_answer() -> None:
    """Every public exception maps to an HTTP problem response. Retry-After is sent only with errors that a retry may
    solve."""
    names = {
        "DictFull": "dict-full", "DiskFull": "disk-full", "AccessDenied": "access-denied",
        "NotCommitted": "not-committed", "RemovedError": "removed", "OutcomeUnknown": "outcome-unknown",
        "ReadTimeout": "read-timeout", "ClosedError": "closed", "StorageError": "storage",
        "EncodingError": "bad-argument", "DecodingError": "undecodable", "SecurityError": "internal",
        "ReplidictError": "internal", "TransactionConflict": "transaction-conflict",
        "HistoryLost": "history-lost", "LostChangeWarning": "internal",
        "LockTimeout": "internal", "LeaseLost": "internal", "LockLost": "internal",  # no HTTP request takes a lock
        "InUseError": "storage", "OutOfRange": "out-of-range",
    }  # fmt: skip
    public = vars(replidict).values()
    errors = [each for each in public if isinstance(each, type) and issubclass(each, replidict.ReplidictError)]
    assert {error.__name__ for error in errors} == set(names)
    for error in errors:
        problem = problem_of(error("why"))
        name = names[error.__name__]
        assert problem.body == {
            "type": f"urn:replidict:{name}", "title": PROBLEMS[name][1], "status": PROBLEMS[name][0], "detail": "why",
        }  # fmt: skip
        assert ("Retry-After" in problem.headers) == (name in ("not-committed", "read-timeout"))


# -- errors of the framework ----------------------------------------------------------------------------------------


def test_bad_paths_and_methods(d: Dict, client: TestClient) -> None:
    """An unknown path gets 404, with a list of the valid paths. An unsupported method gets 405, with the allowed
    methods."""
    for path in ("/page", "/kv2", "/nope", "/status/", "/KV/k", "/kvx/k"):
        detail = assert_problem(client.get(path), None, 404)
        assert all(route in detail for route in ROUTES)
    for path, methods in (("/kv/k", "DELETE, GET, HEAD, POST, PUT"), ("/kv", "GET, HEAD"), ("/status", "GET, HEAD")):
        for method in ("COPY", "PATCH", "OPTIONS", "TRACE", "BREW"):
            response = client.request(method, path, content=b"x")
            assert_problem(response, None, 405)
            assert response.headers["Allow"] == methods
    assert d == {}


def test_an_internal_error(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """An internal error gives a 500 response that reveals no details, and is counted in the metrics."""
    # Break the handler: calling None raises a `TypeError`.
    monkeypatch.setattr(app_module, "value_of", None)
    with TestClient(app_of(d), base_url=BASE, raise_server_exceptions=False) as client:
        assert "NoneType" not in assert_problem(client.put("/kv/k", content="v"), "internal", 500)
        labels = [dict(labels) for name, labels in samples_of(client) if name == "replidict_http_requests_total"]
    assert labels == [{"method": "PUT", "route": "/kv/{key}", "status": "500"}]


# -- tokens and hosts -----------------------------------------------------------------------------------------------

TOKEN = "correct-horse-battery"


def test_asgi_requires_a_token(d: Dict) -> None:
    """A missing or empty token is refused before anything is served. So is None, which may come from an environment
    variable that is not set."""
    with pytest.raises(TypeError, match="token"):
        asgi(d)
    token: Any
    for token in (None, "", " \n", b"bytes"):
        with pytest.raises(ValueError, match="token= must be a non-empty str"):
            asgi(d, token=token)


def test_the_token(d: Dict) -> None:
    """With a token, every path except the probes requires exactly this token, and the error says how to send it."""
    with client_of(d, token=TOKEN) as client:
        right = {"Authorization": f"Bearer {TOKEN}"}
        for path in ("/kv/k", "/kv", "/status", "/members", "/metrics", "/nope", "/healthz/"):
            assert client.get(path).headers["WWW-Authenticate"] == 'Bearer realm="replidict"'
            for wrong in ("Bearer", "Bearer ", f"Basic {TOKEN}", TOKEN, ""):
                assert_problem(client.get(path, headers={"Authorization": wrong}), "bad-token", 401)
            for token in (TOKEN[:-1], TOKEN + "x", TOKEN.upper(), "é" * 8):
                response = client.get(path, headers={b"Authorization": f"Bearer {token}".encode()})
                assert token not in assert_problem(response, "bad-token", 401)
                assert "invalid_token" in response.headers["WWW-Authenticate"]
        assert_problem(client.put("/kv/k", content="v"), "bad-token", 401)
        assert d == {}
        assert client.put("/kv/k", content="v", headers=right).status_code == 204
        assert client.get("/kv/k", headers={"Authorization": f"bearer  {TOKEN} "}).text == "v"
        assert client.get("/kv/k", headers=right | {"Host": "store.example"}).text == "v"
        for probe in ("/healthz", "/readyz"):
            assert client.get(probe).status_code == 200


def test_without_a_token_only_loopback_hosts_are_answered(client: TestClient) -> None:
    """Without a token, a request for a host other than loopback is refused: a malicious web page may have sent it."""
    loopback = ["localhost", "localhost:8001", "127.0.0.1:8001", "127.1.2.3", "[::1]:8001", "[::1]", "LOCALHOST:1"]
    for host in loopback:
        assert client.get("/healthz", headers={"Host": host}).status_code == 200
    others = ["evil.example", "evil.example:8001", "localhost.evil.example", "10.0.0.1:8001", "", "localhost:1:evil"]
    for path, host in product(["/kv/k", "/healthz"], others):
        assert_problem(client.get(path, headers={"Host": host}), "not-loopback", 421)


# -- metrics --------------------------------------------------------------------------------------------------------


def samples_of(client: TestClient) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    response = client.get("/metrics")
    assert response.headers["Content-Type"].startswith("text/plain; version=")
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(response.text)
        for sample in family.samples
    }


def test_metrics(d: Dict, client: TestClient) -> None:
    """The metrics agree with `status()` and with the requests that were answered."""
    for number in range(3):
        client.put(f"/kv/{number}", content="v")
    client.get("/kv/nope")
    samples = samples_of(client)
    status = d.status()
    for name in ("term", "commit_index", "applied_index", "revision", "keys", "log_entries", "log_bytes"):
        assert samples[f"replidict_{name}", ()] == getattr(status, name), name
    assert samples["replidict_entries_deleted_total", ()] == samples["replidict_entries_resent_total", ()] == 0
    assert samples["replidict_role", (("role", "leader"),)] == 1
    assert sum(value for (name, _), value in samples.items() if name == "replidict_role") == 1
    assert samples["replidict_has_leader", ()] == 1

    def labels(method: str, status: int) -> tuple[tuple[str, str], ...]:
        return (("method", method), ("route", "/kv/{key}"), ("status", str(status)))

    assert samples["replidict_http_requests_total", labels("PUT", 204)] == 3
    assert samples["replidict_http_requests_total", labels("GET", 404)] == 1
    assert samples["replidict_http_request_seconds_count", labels("PUT", 0)[:2]] == 3
    assert samples["replidict_http_requests_under_way", ()] == 1  # the request for the metrics


def test_labels_are_few(client: TestClient) -> None:
    """Clients can't create new labels in the metrics: keys, unknown paths and unknown methods are not labels."""
    for letter in "abcXYZ":
        for path in (f"/kv/{letter}", f"/{letter}", f"/kv?prefix={letter}"):
            client.get(path)
            client.request(f"{letter}X", path)
    names = {labels for name, labels in samples_of(client) if name == "replidict_http_requests_total"}
    # Two methods (GET and any unknown one) times three routes.
    assert len(names) <= 6


def test_every_route_and_method_is_counted_by_its_name(d: Dict) -> None:
    """`METHODS` and `ROUTES`, which the metrics use as labels, contain every method and route of the app."""
    found = [route for route in app_of(d).routes if isinstance(route, Route)]
    routes = {route.path for route in found}
    assert {method for route in found for method in route.methods or ()} <= METHODS
    assert {path for path in routes if "{" not in path} == ROUTES
