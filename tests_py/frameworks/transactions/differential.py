"""Runs seeded sequences of Django cache calls on this backend and on Django's `RedisCache`, and compares every result.

    PYTHONPATH=tests_py python -m frameworks.transactions.differential --first-seed 0 --seeds 100

Three threads take turns. Each has a database connection, and begins, writes in, commits and rolls back transactions.
Without tracking, the calls go to `RedisCache` as they are. With it, they go through `reference.py`. Unless
`guard_sets` is off, `guarded_reference.py` first takes out the sets that raced with a delete.
"""

import argparse
import collections
import contextlib
import json
import random
import tempfile
from concurrent.futures import ThreadPoolExecutor

import django
import redis
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.cache import caches
from django.db import connection, transaction

from distributed_consistent_cache.contrib.django import _backend
from support import servers

from .guarded_reference import Guarded, Row
from .reference import RESULTS, Reference

CONTEXTS, STEPS = 3, 150
KEYS = ["a", "b", "c"]
TIMEOUTS = [1000, 1000, 5000, None, None, 0]
ALIASES = ("unguarded", "plain", "tracked", "tracked without a near cache")


def configure(server, database):
    # A caller's read of its own rejected set depends on the clock. `test_rejected_sets.py` covers it.
    _backend._STALENESS_SECONDS = 0

    ours = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": server.url}
    # `default_cases.py` covers an alias without the option.
    ignoring = {"track_transactions": False}
    options = [ignoring | {"guard_sets": False}, ignoring]
    options += [{"track_transactions": True}, {"track_transactions": True, "near": None}]
    entries = {
        alias: ours | {"OPTIONS": {"prefix": f"{number}:", "timeout": 60, **options[number]}}
        for number, alias in enumerate(ALIASES)
    }
    entries["default"] = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{server.url}?db=1"}
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}}
    settings.configure(SECRET_KEY="of tests", DATABASES=databases, CACHES=entries)
    django.setup()


def draw_call(rng, may_clear):
    """Return the name and the arguments of a cache call."""
    key, keys, value, timeout = rng.choice(KEYS), rng.sample(KEYS, 2), rng.randrange(1000), rng.choice(TIMEOUTS)
    calls = [
        *[("get", key), ("set", key, value, timeout), ("delete", key)] * 3,
        ("has_key", key),
        ("get_many", keys),
        ("set_many", dict.fromkeys(keys, value), timeout),
        ("delete_many", keys),
        ("add", key, Row(1000 + value) if value % 2 else value, timeout),
        ("get_or_set", key, value, timeout),
        ("get_or_set", key, lambda: value, timeout),
        ("incr", key, 2),
        ("decr", key, 1),
        ("touch", key, timeout),
    ]
    return ("clear",) if may_clear and rng.random() < 0.03 else rng.choice(calls)


def outcome(function, *args):
    try:
        return function(*args)
    except ValueError as error:
        return type(error)


class Context:
    """A thread with a database connection."""

    def __init__(self):
        self.thread, self.atomic = ThreadPoolExecutor(1), None
        # Each connection has its own temporary table, so that no writer waits for another.
        self.run(lambda: connection.cursor().execute("CREATE TEMP TABLE log (text)"))

    def run(self, function, *args):
        return self.thread.submit(function, *args).result(120)

    def begin(self):
        self.atomic = transaction.atomic()
        self.run(self.atomic.__enter__)

    def write(self):
        self.run(lambda: connection.cursor().execute("INSERT INTO log VALUES ('written')"))

    def end(self, is_committed):
        self.run(self.atomic.__exit__, None if is_committed else ValueError, None, None)
        self.atomic = None

    def call(self, alias, name, args, is_async):
        if is_async:
            return self.run(outcome, lambda: async_to_sync(getattr(caches[alias], f"a{name}"))(*args))
        return self.run(outcome, lambda: getattr(caches[alias], name)(*args))


def compare(seed, alias, contexts, reference):
    rng, is_tracked, steps = random.Random(seed), alias.startswith("tracked"), []
    caches[alias].clear()
    reference.cache.clear()
    for context in contexts:
        context.run(caches[alias].close)

    def call_theirs(number, name, *args):
        args = [int(arg) if isinstance(arg, Row) else arg for arg in args]
        return getattr(reference, name)(number, *args) if is_tracked else getattr(reference.cache, name)(*args)

    run_theirs = call_theirs if alias == "unguarded" else Guarded(reference, call_theirs).run

    def check(what, ours, theirs):
        shown = "\n".join(map(str, steps))
        replay = f"PYTHONPATH=tests_py python -m frameworks.transactions.differential --first-seed {seed} --seeds 1"
        assert ours == theirs, f"{shown}\n{alias}: {what} is {ours!r}, not {theirs!r}\nReplay: {replay}"

    def transaction_step(number, name, *args):
        steps.append((number, name, *args))
        getattr(contexts[number], name)(*args)
        if is_tracked:
            getattr(reference, name)(number, *args)

    for _ in range(STEPS):
        number = rng.randrange(CONTEXTS)
        context = contexts[number]
        if rng.random() < 0.25:
            inside = [("write",), ("write",), ("end", True), ("end", True), ("end", False)]
            transaction_step(number, *(rng.choice(inside) if context.atomic else ("begin",)))
        else:
            name, *args = draw_call(rng, may_clear=not (is_tracked and context.atomic))
            steps.append((number, name, *args))
            ours = context.call(alias, name, args, is_async=rng.random() < 0.2)
            theirs = outcome(run_theirs, number, name, *args)
            if name == "set_many":
                ours, theirs = sorted(ours), sorted(theirs)
            if name in ("delete_many", "clear") or (not is_tracked and (name == "set" or args[1:] == [None])):
                reference.differences[RESULTS] += 1
            else:
                check("the result", ours, theirs)
        check("the content", caches[alias].get_many(KEYS), reference.cache.get_many(KEYS))

        # Whether a later set loses to a rejected one depends on timestamps. A real delete makes that certain.
        while reference.dropped:
            key = reference.dropped.pop()
            steps.append((number, "delete", key))
            context.call(alias, "delete", [key], is_async=False)
            run_theirs(number, "delete", key)
    for number, context in enumerate(contexts):
        if context.atomic:
            transaction_step(number, "end", True)
    for key in KEYS:
        ttls = [ttl and round(ttl, -3) for ttl in (caches[alias].ttl(key), reference.ttl(key))]
        check(f"the TTL of {key}", *ttls)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    arguments = parser.parse_args()
    server, differences = servers.Server(), {alias: collections.Counter() for alias in ALIASES}
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(redis.from_url(f"{server.url}?db=1")) as client:
        configure(server, f"{folder}/db")
        caches["tracked"].get("start")
        contexts = [Context() for _ in range(CONTEXTS)]
        for seed in range(arguments.first_seed, arguments.first_seed + arguments.seeds):
            for alias in ALIASES:
                reference = Reference(caches["default"], client)
                compare(seed, alias, contexts, reference)
                differences[alias] += reference.differences
    print(json.dumps(differences))


if __name__ == "__main__":
    main()
