"""A backend for Flask-Caching: `CACHE_TYPE = "replidict.contrib.flask_caching.ReplidictCache"`."""

from typing import Any, Self, override
from urllib.parse import quote

from flask_caching.backends.base import BaseCache

from replidict.contrib import cachelib
from replidict.runtime.error_reports import hiding_credentials


class ReplidictCache(cachelib.ReplidictCache, BaseCache):
    """A cache for Flask-Caching in a `ReplicatedDict`, shared by all processes and machines of a cluster.

    `CACHE_ARGS` and `CACHE_OPTIONS` are the arguments of `replidict.contrib.cachelib.ReplidictCache`, but the default
    `prefix` is "flask_caching/". Under it, each `CACHE_KEY_PREFIX` has its own entries, also for `clear` and
    `max_bytes`. Settings for Redis, such as `CACHE_REDIS_DB`, are refused, because they would separate nothing.
    """

    _default_prefix = "flask_caching/"

    @hiding_credentials
    def __init__(self, *args: Any, key_prefix: str = "", **options: Any) -> None:
        if not isinstance(key_prefix, str):
            raise TypeError(f"CACHE_KEY_PREFIX={key_prefix!r}: must be a str")
        self._key_prefix = quote(key_prefix, safe=":")  # with a slash, it could be inside another one
        super().__init__(*args, **options)

    @override
    def _prefix_from(self, setting: str) -> str:
        return setting + self._key_prefix + "/"

    @classmethod
    @override
    @hiding_credentials
    def factory(cls, app: Any, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]) -> Self:
        if for_redis := [name for name in config if name.startswith("CACHE_REDIS_") and config[name]]:
            raise ValueError(
                f"remove {', '.join(for_redis)}, which only Redis reads: CACHE_OPTIONS says where the dict is, and "
                "CACHE_KEY_PREFIX keeps applications apart"
            )
        if "key_prefix" in kwargs:
            raise ValueError("CACHE_OPTIONS takes no key_prefix: set CACHE_KEY_PREFIX instead")
        return cls(*args, key_prefix=config["CACHE_KEY_PREFIX"] or "", **kwargs)
