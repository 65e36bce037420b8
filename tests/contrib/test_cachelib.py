"""The cache for cachelib: cachelib's own tests, and what the cache promises beyond them."""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cachelib.serializers import RedisSerializer, SimpleSerializer
from flask import Flask, Response, get_flashed_messages, session
from flask_caching import Cache
from flask_session import Session  # type: ignore[import-untyped]

from replidict import ReplicatedDict
from replidict.contrib.cachelib import ReplidictCache
from replidict.testing import Cluster
from tests.contrib.foreign_suites import results_of
from tests.support.adapters import close_dicts as close_dicts

pytestmark = pytest.mark.slow

Dict = ReplicatedDict[str, Any]

BACKEND = "replidict.contrib.flask_caching.ReplidictCache"


@pytest.mark.exhaustive
def test_the_tests_of_cachelib(tmp_path: Path) -> None:
    """cachelib's tests of caches pass, with pickle and without it."""
    cases = results_of("cachelib", tmp_path, below="tests")
    assert len(cases) >= 50 and [case for case in cases if case[1]] == []


def test_any_machine_goes_on_with_a_session() -> None:
    """A session that was stored on one machine is there for the next request on another, however soon that comes."""

    def client_of(d: Dict) -> Any:
        app = Flask(__name__)
        app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=ReplidictCache(d))
        Session(app)

        @app.get("/")
        def count() -> str:
            session["visits"] = session.get("visits", 0) + 1
            return str(session["visits"])

        return app.test_client(use_cookies=False)

    with Cluster(3) as cluster:
        clients = [client_of(d) for d in cluster]
        cookie = clients[0].get("/").headers["Set-Cookie"]
        answers = [clients[number % 3].get("/", headers={"Cookie": cookie}).text for number in range(1, 60)]
    assert answers == [str(number) for number in range(2, 61)]


def app_with_sessions(cache: ReplidictCache | Cache, **config: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=cache, **config)
    Session(app)
    return app


def elsewhere(call: Any, *arguments: Any) -> Any:
    """Make a call in another thread, as another request would."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call, *arguments).result()


@pytest.mark.parametrize("key_prefix", ["session:", "shop-", ""])
@pytest.mark.parametrize("is_proxy", [False, True], ids=["cachelib", "Flask-Caching"])
def test_a_slow_request_undoes_no_logout(replidict_dict: Dict, key_prefix: str, is_proxy: bool) -> None:
    """A request that has read the session before a logout doesn't store it again, with any `SESSION_KEY_PREFIX`.
    `SESSION_CACHELIB` may also be Flask-Caching's `Cache`."""
    cache = flask_cache(replidict_dict) if is_proxy else ReplidictCache(replidict_dict)
    app = app_with_sessions(cache, SESSION_KEY_PREFIX=key_prefix)
    if isinstance(cache, Cache):
        cache.init_app(app)

    @app.get("/<action>")
    def view(action: str) -> str:
        if action == "login":
            session["user"] = "ann"
        elif action == "logout":
            session.clear()
        elif action == "slow":
            assert elsewhere(user_after, "logout") == "nobody"
        return str(session.get("user", "nobody"))

    def user_after(action: str) -> str:
        return client.get(f"/{action}", headers={"Cookie": cookie}).text

    client = app.test_client(use_cookies=False)
    cookie = client.get("/login").headers["Set-Cookie"]
    assert [*map(user_after, ["who", "slow", "who"])] == ["ann", "ann", "nobody"]


def run_views_with(cache: ReplidictCache, **config: Any) -> Callable[[Callable[[], object]], Any]:
    """Return a function that calls its argument in a request of a user who has logged in, and returns its result."""
    app = app_with_sessions(cache, **config)
    calls: dict[int, Any] = {}

    @app.get("/<int:number>")
    def view(number: int) -> str:
        calls[number] = calls[number]()
        return ""

    def in_request(call: Callable[[], object]) -> Any:
        number = len(calls)
        calls[number] = call
        assert client.get(f"/{number}", headers={"Cookie": cookie}).status_code == 200
        return calls[number]

    client = app.test_client(use_cookies=False)
    calls[0] = lambda: session.update(user="ann", theme="dark", cart=[1], _flashes=[("info", "hi")])
    cookie = client.get("/0").headers["Set-Cookie"]
    return in_request


@pytest.mark.parametrize("pickle", [False, True])
def test_a_request_that_changes_nothing_undoes_no_change(replidict_dict: Dict, pickle: bool) -> None:
    """Flask-Login's logout only removes some keys. A slower request doesn't bring them back by renewing the session."""
    in_request = run_views_with(ReplidictCache(replidict_dict, pickle=pickle))
    assert in_request(lambda: elsewhere(in_request, lambda: session.pop("user"))) == "ann"
    assert in_request(lambda: ("user" in session, session["theme"])) == (False, "dark")


@pytest.mark.parametrize("pickle", [False, True])
def test_every_change_to_a_session_is_stored(replidict_dict: Dict, pickle: bool) -> None:
    """That includes a change in place, one to an equal value, and a later click that assigns what it has found."""
    in_request = run_views_with(ReplidictCache(replidict_dict, pickle=pickle))
    in_request(lambda: session["cart"].append(2))
    in_request(lambda: session["cart"].__setitem__(0, True))
    assert in_request(lambda: repr(session["cart"])) == "[True, 2]"
    in_request(lambda: (elsewhere(in_request, lambda: session.update(theme="light")), session.update(theme="dark")))
    assert in_request(lambda: session["theme"]) == "dark"


@pytest.mark.parametrize("is_permanent", [False, True])
def test_showing_the_only_flashed_message_drops_no_login(replidict_dict: Dict, is_permanent: bool) -> None:
    """The request that shows the message empties the session, so Flask-Session deletes it. That is no logout."""
    in_request = run_views_with(ReplidictCache(replidict_dict), SESSION_PERMANENT=is_permanent)
    in_request(lambda: [*map(session.pop, ["user", "theme", "cart"])])
    in_request(lambda: (elsewhere(in_request, get_flashed_messages), session.update(user="bob")))
    assert in_request(lambda: session.get("user")) == "bob"


def test_an_unchanged_session_with_a_flashed_message_undoes_no_login(replidict_dict: Dict) -> None:
    """Like any other unchanged session, it is only renewed."""
    in_request = run_views_with(ReplidictCache(replidict_dict))
    in_request(lambda: [*map(session.pop, ["user", "theme", "cart"])])
    in_request(lambda: elsewhere(in_request, lambda: session.update(user="bob")))
    assert in_request(lambda: session.get("user")) == "bob"


def test_a_request_that_changes_nothing_renews_the_session(replidict_dict: Dict) -> None:
    """The session gets its whole lifetime again."""
    in_request = run_views_with(ReplidictCache(replidict_dict), PERMANENT_SESSION_LIFETIME=10_000)
    [key] = replidict_dict
    replidict_dict.expire(key, 1000)
    in_request(lambda: None)
    renewed = replidict_dict.versioned(key)
    assert renewed and renewed.ttl and renewed.ttl > 5000


def test_only_a_save_needs_the_session_to_exist(replidict_dict: Dict) -> None:
    """A request may store what it has deleted itself, or what only an earlier request has read. So may a script."""
    cache = ReplidictCache(replidict_dict)
    app = app_with_sessions(cache)
    key = "session:12345678"
    cache.set(key, 1)
    for delete in (lambda: cache.delete(key), lambda: cache.delete_many(key), cache.clear):
        with app.test_request_context():
            assert cache.get(key) and delete() and cache.set(key, 1)
    with app.test_request_context():
        assert cache.get(key) and elsewhere(cache.delete, key) and not cache.set(key, 1)
    with app.test_request_context():
        assert cache.set(key, 1)
    assert cache.get(key) and elsewhere(cache.delete, key) and cache.set(key, 1)


def flask_cache(d: Dict, **config: Any) -> Cache:
    return Cache(Flask(__name__), config={"CACHE_TYPE": BACKEND, "CACHE_ARGS": [d], **config})


@pytest.mark.parametrize("options", [{}, {"prefix": "views/"}], ids=["default", "prefix"])
def test_each_key_prefix_has_its_own_entries(replidict_dict: Dict, options: dict[str, str]) -> None:
    """No cache reads or clears those of another `CACHE_KEY_PREFIX`, even if one begins with the other, or the sessions
    in a cache with the default prefix."""
    key_prefixes = ["", "shop", "shop2", "shop/eu", "shop/plain"]
    caches: list[Any] = [
        flask_cache(replidict_dict, CACHE_KEY_PREFIX=each, CACHE_OPTIONS=options) for each in key_prefixes
    ]
    caches.append(ReplidictCache(replidict_dict))
    for number, cache in enumerate(caches):
        cache.set("key", number)
    for number, cache in enumerate(caches):
        assert cache.get("key") == number
        assert cache.clear() and len(replidict_dict) == len(caches) - number - 1


def test_flask_caching_keeps_the_prefix_that_it_is_given(replidict_dict: Dict) -> None:
    """That includes cachelib's default prefix, which an existing token may be limited to."""
    flask_cache(replidict_dict, CACHE_KEY_PREFIX="shop", CACHE_OPTIONS={"prefix": "cachelib/"}).set("key", 1)
    assert list(replidict_dict) == ["cachelib/shop/plain/key"]


def test_flask_caching_says_where_a_key_prefix_goes(replidict_dict: Dict) -> None:
    """`key_prefix` is an argument of `RedisCache`, so people try it in `CACHE_OPTIONS`."""
    with pytest.raises(ValueError, match="CACHE_KEY_PREFIX"):
        flask_cache(replidict_dict, CACHE_OPTIONS={"key_prefix": "shop"})


def test_flask_caching_takes_a_url_and_its_own_settings(tmp_path: Path) -> None:
    """The URL may give the prefix and the quota. `CACHE_KEY_PREFIX` and `CACHE_DEFAULT_TIMEOUT` still apply."""
    url = f"replidict://{tmp_path}?share=false&prefix=views/&max_bytes=1MB"
    config = {"CACHE_TYPE": BACKEND, "CACHE_ARGS": [url], "CACHE_KEY_PREFIX": "shop:", "CACHE_DEFAULT_TIMEOUT": 50}
    cache: Any = Cache(Flask(__name__), config=config)
    cache.set("key", 1)
    d = cache.cache._opener()
    assert 0 < d.ttl("views/shop:/plain/key") <= 51 and d.quotas()[0].prefix == "views/shop:/plain/"


@pytest.mark.parametrize("setting", [{"CACHE_REDIS_DB": 1}, {"CACHE_REDIS_PASSWORD": "x"}, {"CACHE_KEY_PREFIX": str}])
def test_flask_caching_ignores_no_setting_that_separates_data(replidict_dict: Dict, setting: dict[str, Any]) -> None:
    """The error names the setting."""
    with pytest.raises((ValueError, TypeError), match=next(iter(setting))):
        flask_cache(replidict_dict, **setting)


@pytest.fixture
def own_backends(monkeypatch: pytest.MonkeyPatch) -> None:
    """An application's own backends, in two modules. How Flask-Caching calls them depends on the module's name."""

    class Subclass(ReplidictCache):
        def __init__(self, *args: Any, **named: Any) -> None:
            super().__init__(*args, **named)

    def factory(app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]) -> ReplidictCache:
        return ReplidictCache(*args, prefix=config["CACHE_KEY_PREFIX"], **kwargs)

    for name in ("my_cache", "my_cachelib"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(Subclass=Subclass, factory=factory))


@pytest.mark.usefixtures("own_backends")
@pytest.mark.parametrize(
    "backend", ["replidict.contrib.cachelib.ReplidictCache", "my_cache.Subclass", "my_cachelib.Subclass"]
)
def test_flask_caching_refuses_the_class_for_cachelib(replidict_dict: Dict, backend: str) -> None:
    """That class would ignore `CACHE_KEY_PREFIX`, and so would a subclass. The error names the right one."""
    with pytest.raises(ValueError, match=BACKEND):
        flask_cache(replidict_dict, CACHE_TYPE=backend)


@pytest.mark.usefixtures("own_backends")
def test_a_factory_may_create_the_class_for_cachelib(replidict_dict: Dict) -> None:
    """Such a function gets Flask-Caching's settings, and can apply them itself."""
    flask_cache(replidict_dict, CACHE_TYPE="my_cache.factory", CACHE_KEY_PREFIX="shop/").set("key", 1)
    assert list(replidict_dict) == ["shop/plain/key"]


def test_flask_caching_keeps_responses(tmp_path: Path) -> None:
    """Flask-Caching can create the cache from its settings, and can cache whole responses with pickle."""
    app = Flask(__name__)
    options = {"path": tmp_path, "pickle": True}
    cache = Cache(app, config={"CACHE_TYPE": BACKEND, "CACHE_OPTIONS": options})
    view_calls = []

    @app.get("/")
    @cache.cached()
    def page() -> Response:
        view_calls.append(1)
        return Response("made once", status=203)

    answers = [app.test_client().get("/") for _ in range(2)]
    assert [(answer.text, answer.status_code) for answer in answers] == [("made once", 203)] * 2
    assert view_calls == [1]


def test_counters_expire(replidict_dict: Dict) -> None:
    """Changing a counter keeps its timeout. A new counter gets the default timeout."""
    cache = ReplidictCache(replidict_dict, prefix="", default_timeout=500)
    cache.set("attempts", 1, timeout=50)
    assert (cache.inc("attempts"), cache.inc("visits"), cache.dec("visits", 0)) == (2, 1, 1)
    attempts, visits = map(replidict_dict.ttl, ["plain/attempts", "plain/visits"])
    assert attempts is not None and visits is not None
    assert 0 < attempts <= 51 and 400 < visits <= 501


@pytest.mark.parametrize("prefix", ["shop/", "shop", ""])
@pytest.mark.parametrize("serializer", [None, RedisSerializer(), SimpleSerializer()], ids=["plain", "pickle", "custom"])
def test_clear_removes_only_the_caches_entries(replidict_dict: Dict, prefix: str, serializer: Any) -> None:
    """That includes those from before `pickle` was switched on or off. Other keys under the prefix are kept."""
    others = {"shop/orders/7": "paid", "shopping/7": "tea"}
    replidict_dict.update(others)
    for pickle in (False, True):
        ReplidictCache(replidict_dict, prefix=prefix, pickle=pickle).set("page", "<p>")
    cache = ReplidictCache(replidict_dict, prefix=prefix)
    cache.serializer = serializer
    assert cache.set("page", "<p>") and cache.clear()
    assert dict(replidict_dict) == others


def test_a_dict_or_a_path(replidict_dict: Dict, tmp_path: Path) -> None:
    """A cache needs either a dict or the arguments to open one. Anything else raises a `TypeError`."""
    for arguments in (
        {},
        {"d": "data"},
        {"d": replidict_dict, "path": tmp_path},
        {"d": replidict_dict, "share": True},
    ):
        with pytest.raises(TypeError, match="path="):
            ReplidictCache(**arguments)
