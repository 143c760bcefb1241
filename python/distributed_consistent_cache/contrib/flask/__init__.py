"""A Flask-Caching backend.

    Cache(app, config={"CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache", "CACHE_ARGS": ["local://shop"]})

It is separate from `cachelib.py` because Flask-Caching passes the app only to factories without "cachelib" in their
path.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flask import request_tearing_down

from ..._backends.shared import signing_keys, wants_key
from ..._base import misses
from ..._base.options import parse_options
from ..cachelib import Cache
from ._redis_flask import check_ignored, location_from_redis_settings

if TYPE_CHECKING:
    from flask import Flask


def cache(app: Flask, config: dict[str, Any], args: list[Any] | str, options: dict[str, Any]) -> Cache:
    """Create the backend. Name this function in CACHE_TYPE.

    CACHE_ARGS: the location; see `Cache`. CACHE_OPTIONS: its other arguments. Values on a network are signed with a key
    derived from the app's SECRET_KEY, unless the options say otherwise.

    Without a location, the CACHE_REDIS_* settings name the servers. CACHE_THRESHOLD and CACHE_IGNORE_ERRORS are
    ignored. `clear()` affects only the keys with CACHE_KEY_PREFIX.

    Raises ValueError or TypeError for a missing or invalid location, for servers on a network without a key, and for
    CACHE_SERIALIZER: use the option `serializer`.
    """
    if config.get("CACHE_SERIALIZER") is not None:
        raise ValueError("CACHE_SERIALIZER would not run; no cache was opened. Pass serializer in CACHE_OPTIONS")
    if isinstance(args, str):
        args = [args]

    options = {"key_prefix": config["CACHE_KEY_PREFIX"], **parse_options(options), "ignore_delete_many_errors": True}
    if args or "location" in options:
        check_ignored(config, args[0] if args else options["location"])
    else:
        options["location"] = location_from_redis_settings(config)

    location = args[0] if args else options["location"]
    if wants_key(location, options):
        if not app.secret_key:
            raise ValueError(
                "the app has no SECRET_KEY to sign cached values with; no cache was opened. Set it before you create "
                "the cache, or pass signing_key in CACHE_OPTIONS"
            )

        # Flask lists the oldest key first.
        older = reversed(app.config.get("SECRET_KEY_FALLBACKS") or [])
        options["signing_key"] = signing_keys((app.secret_key, *older))

    # A thread serves one request after another, so drop its recorded misses at the end of each.
    try:
        request_tearing_down.connect(misses.reset, weak=False)
    except RuntimeError:
        # Before Flask 2.3, signals need an optional package.
        app.teardown_request(misses.reset)
    return Cache(*args, **options)
