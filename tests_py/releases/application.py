"""The program of a `builds.Worker`. It uses only what the previous release has."""

import asyncio
import pickle
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import distributed_consistent_cache as package
from distributed_consistent_cache.contrib import django

TTL = 3600

# Stands for the database: what every function returns for a key.
rows = {}
_names = {"package": package, "asyncio": asyncio, "rows": rows, "TTL": TTL}


def load(key):
    return rows[key]


def tagged(key):
    return rows[key]


def nested(key):
    return _names["inner"](key)


async def fetch(key):
    return rows[key]


class Client:
    def __init__(self, cache):
        self.rows = rows

        @cache.memoize(ttl=TTL)
        def load(key):
            return self.rows[key]

        self.load = load


def connect(urls, options):
    options = {"write_quorum": "all", "timeout": 30, "connect_timeout": 60, "report_interval": 0.1} | options
    cache = package.Cache.connect(urls, **options)
    users = cache.namespace("users")
    _names.update(
        cache=cache,
        load_snapshot=lambda path: package.Cache.load(path, nodes=1, signing_key=options.get("signing_key")),
        users=users,
        admins=users.namespace("admins"),
        awaited=package.AsyncCache(cache),
        backend=django.Cache(
            urls, {"OPTIONS": {"signing_key": "the site's secret key", "prefix": "site:", "replicas": None} | options}
        ),
        load=cache.memoize(ttl=TTL)(load),
        load_user=users.memoize(ttl=TTL)(load),
        load_stale=cache.memoize(ttl=TTL, stale=60, version=2)(load),
        inner=cache.memoize(ttl=TTL, version=3, tags=lambda key: [key])(load),
        tagged=cache.memoize(ttl=TTL, tags=lambda key: [key])(tagged),
        nested=cache.memoize(ttl=TTL, tags=lambda key: [key])(nested),
        closure=Client(cache).load,
        fetch=cache.memoize(ttl=TTL)(fetch),
    )


def begin(key, value, added_tags=()):
    """Begin to compute a value in a thread, as `computation`. The function returns at `computation.finish()`."""
    began, may_end = threading.Event(), threading.Event()

    def compute():
        began.set()
        may_end.wait(60)
        _names["cache"].add_tags(*added_tags)
        return value

    def finish():
        may_end.set()
        return result.result(60)

    result = ThreadPoolExecutor(1).submit(_names["cache"].get_or_compute, key, compute, ttl=TTL, tags=[key], timeout=60)
    _names["computation"] = SimpleNamespace(began=began, finish=finish)


def serve():
    """Evaluate expressions until the input ends."""
    _names.update(connect=connect, begin=begin)
    while sys.stdin.buffer.peek(1):
        expression, names = pickle.load(sys.stdin.buffer)
        try:
            reply = pickle.dumps((eval(expression, _names | names), None))
        except Exception:  # noqa: BLE001 - the test fails with it
            reply = pickle.dumps((None, traceback.format_exc()))
        sys.stdout.buffer.write(reply)
        sys.stdout.buffer.flush()
