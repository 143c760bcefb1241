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
from ._redis_flask import location_from_redis_settings, warn_if_ignored

if TYPE_CHECKING:
    from flask import Flask


def cache(app: Flask, config: dict[str, Any], args: list[Any] | str, options: dict[str, Any]) -> Cache:
    """Create the backend. Name this function in CACHE_TYPE.

    CACHE_ARGS: the location; see `Cache`. CACHE_OPTIONS: its other arguments. Values on a network are signed with a key
    derived from the app's SECRET_KEY, unless the options say otherwise.

    Without a location, the CACHE_REDIS_* settings name the servers. If they cannot be used, or if there are none, a
    warning says so, and each process has a private cache.

    CACHE_THRESHOLD, CACHE_IGNORE_ERRORS and CACHE_SERIALIZER are ignored: use the option `serializer`. `clear()`
    affects only the keys with CACHE_KEY_PREFIX.
    """
    if isinstance(args, str):
        args = [args]

    options = {"key_prefix": config["CACHE_KEY_PREFIX"], **parse_options(options), "ignore_delete_many_errors": True}
    if args or "location" in options:
        warn_if_ignored(config, args[0] if args else options["location"])
    else:
        options["location"] = location_from_redis_settings(config, options, has_secret_key=bool(app.secret_key))

    location = args[0] if args else options["location"]
    if app.secret_key and wants_key(location, options):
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
