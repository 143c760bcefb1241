"""The data in the fixtures: each `write_*` runs on a released build, and its `check_*` on the current one.

Fixtures on disk depend on this file. Add new functions for new features; do not change what the existing ones write.
The module's name and the names of the memoized functions are part of the stored keys.
"""

import asyncio
import dataclasses
import datetime
import decimal
import enum
import math
import random
import time
import uuid
from pathlib import PurePosixPath

import distributed_consistent_cache as package

SIGNING_KEY = b"a signing key for test fixtures"
YEAR = 365 * 86_400
# Fixtures outlive their readers: the longest TTL is 100 years.
LONG_TTL, SHORTENED_TTL = 90 * YEAR, 80 * YEAR
MISS = (None, -1)


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: int


VALUES = {
    "none": None,
    "bool": True,
    "int": -7,
    "big int": 2**100,
    "float": 0.1,
    "str": "Grüße, 世界",
    "bytes": b"\x00\xff\r\n",
    "bytearray": bytearray(b"mutable"),
    "nested": {"name": "Ada", "scores": [1, 2.5, None], "pair": (1, "a"), "set": {3}},
    "datetime": datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC),
    "decimal": decimal.Decimal("19.99"),
    "object": Point(1, 2),
    "compressible": "a line that repeats. " * 200,
    "incompressible": random.Random(1).randbytes(1100),
    # Large enough to be stored beside its pickle.
    "large buffer": bytearray(b"0123456789abcdef" * 4200),
    "": "the empty key",
    "~ring": "a key that needs escaping on a server",
    "ключ/🔑": "a key beyond ASCII",
}


def _values(compressed):
    """Yield key, value and timestamp. Uncompressed fixtures leave out the large buffer, to stay small."""
    for timestamp, (key, value) in enumerate(VALUES.items(), start=100):
        if compressed or key != "large buffer":
            yield key, value, timestamp


def write_entries(cache, compressed):
    """Write values, timestamps, TTLs and tombstones. Return the facts that `check_entries` needs."""
    for key, value, timestamp in _values(compressed):
        cache.put(key, value, timestamp)
    cache.put("oldest", 1, 0)
    cache.put("newest", 2, 2**63 - 1)
    cache.put("by clock", 3)
    cache.put("removed", 4, 5)
    cache.remove("removed", 9)
    cache.put("expired", 5, 6, ttl=0.001)
    written_at = time.time()
    cache.put("expiring", 6, 7, ttl=LONG_TTL)
    cache.put("touched", 7, 8, ttl=LONG_TTL)
    cache.touch("touched", SHORTENED_TTL)
    time.sleep(0.1)
    return {"written_at": written_at, "clock_timestamp": cache.get("by clock")[1]}


def check_entries(cache, compressed, facts):
    """Check what `write_entries` wrote, and return its live keys."""
    expected = {key: (value, timestamp) for key, value, timestamp in _values(compressed)}
    expected |= {"oldest": (1, 0), "newest": (2, 2**63 - 1), "by clock": (3, facts["clock_timestamp"])}
    expected |= {"expiring": (6, 7), "touched": (7, 8)}
    ttls = {"expiring": LONG_TTL, "touched": SHORTENED_TTL}
    for key, entry in expected.items():
        found = cache.get(key)
        assert (found, type(found[0])) == (entry, type(entry[0])), key
        if key in ttls:
            # A machine whose clock is before the recording sees at most the whole TTL.
            age = time.time() - facts["written_at"]
            assert ttls[key] - max(age, 0) - 10 < cache.ttl(key) < ttls[key] - age + 10, key
        else:
            assert cache.ttl(key) is None, key
    assert cache.get("expired") == cache.get("removed") == MISS
    assert not cache.put("removed", "late", 9), "the tombstone rejects writes up to its timestamp"
    assert cache.put("removed", "new", 10)
    assert cache.remove("removed", 11)
    return set(expected)


def _user(number):
    name = ("Ada", "Grace", "Edsger")[number % 3]
    return {"id": number, "name": name, "mail": f"{name}{number}@example.org", "active": True, "tags": ["staff"]}


def write_with_dictionary(cache):
    """Train a zstd dictionary, then write small values that need it."""
    number = 0
    while not cache.value_stats().trainings:
        cache.put("user:0", _user(number), number)
        number += 1
        if number % 100 == 0:
            cache.gossip()
    packed = cache.value_stats().packed
    for user in range(10):
        cache.put(f"user:{user}", _user(user), 10**9)
    assert cache.value_stats().packed == packed + 10, "the values were not compressed with the dictionary"


def check_with_dictionary(cache):
    """Check what `write_with_dictionary` wrote, and return its keys."""
    expected = {f"user:{user}": (_user(user), 10**9) for user in range(10)}
    assert cache.get_many(expected) == expected
    return set(expected)


def _memoized_calls(cache, compute):
    """Return calls of memoized functions by name, and a function that invalidates those named "invalidated"."""

    def memoize(name, function, within=cache, **options):
        # As if it were defined at the top of a module: the key of a nested function has its line number.
        function.__qualname__ = name
        return within.memoize(ttl=LONG_TTL, **options)(function)

    async def fetch(name):
        return compute()

    one = memoize("one", lambda a: compute())
    two = memoize("two", lambda a, b=2: compute())
    variadic = memoize("variadic", lambda *args, flag=False, **kwargs: compute())
    versioned = memoize("versioned", lambda a: compute(), version=3)
    keyed = memoize("keyed", lambda a, ignored: compute(), key=lambda a, ignored: a)
    tagged = memoize("tagged", lambda a: compute(), tags=lambda a: [f"tag {a}"])
    spaced = memoize("spaced", lambda a: compute(), within=cache.namespace("functions"))
    dropped = memoize("dropped", lambda a: compute())
    awaited = memoize("fetch", fetch)
    members = {
        "__module__": __name__,
        "__cache_key__": lambda self: 42,
        "balance": memoize("Account.balance", lambda self, currency: compute()),
        "rate": classmethod(memoize("Account.rate", lambda cls, currency: compute())),
    }
    account = type("Account", (), members)()
    calls = {
        "str": lambda: one("ada"),
        "quotes": lambda: one('it\'s "é"\n'),
        "long": lambda: one("x" * 300),
        "scalars": lambda: one((1, 1.5, True, None, b"\x00")),
        "collections": lambda: one([{"b": 1, "a": (2,)}, {3, 1}, frozenset("a")]),
        "standard library": lambda: one([VALUES["datetime"], VALUES["decimal"], uuid.UUID(int=1), PurePosixPath("/a")]),
        "classes": lambda: one([Point(1, 2), Color.RED, Point]),
        "default": lambda: two(1),
        "keywords": lambda: two(b=3, a=1),
        "variadic": lambda: variadic(1, "a", z=1, flag=True, y=2),
        "version": lambda: versioned(1),
        "key function": lambda: keyed(1, object()),
        "tag": lambda: tagged("kept"),
        "namespace": lambda: spaced(1),
        "coroutine": lambda: asyncio.run(awaited("ada")),
        "method": lambda: account.balance("EUR"),
        "class method": lambda: account.rate("EUR"),
        "invalidated": lambda: one("invalidated"),
        "invalidated by tag": lambda: tagged("cleared"),
        "invalidated with all": lambda: dropped(1),
    }

    def invalidate():
        one.invalidate("invalidated")
        cache.clear_tag("tag cleared")
        dropped.invalidate_all()

    return calls, invalidate


def write_features(cache):
    """Write namespaces, tags, counters and memoized results."""
    users, sessions = cache.namespace("users"), cache.namespace("sessions")
    users.put("ada", 1815, 1)
    users.namespace("admins").put("grace", 1906, 2)
    sessions.put("before clear", 1, 3)
    sessions.clear()
    sessions.put("after clear", 2, 4)

    for tag in ("kept", "cleared"):
        cache.get_or_compute(f"tag {tag}", lambda: "stored", ttl=LONG_TTL, tags=["shared", tag])
    cache.clear_tag("cleared")

    cache.incr("counter", 41)
    cache.incr("expiring counter", -5, ttl=LONG_TTL)
    users.incr("counter", 7)

    results = []
    calls, invalidate = _memoized_calls(cache, results.pop)
    for name, call in calls.items():
        results.append(name)
        assert call() == name
    invalidate()


def check_features(cache):
    """Check what `write_features` wrote, and that it can still be invalidated."""
    users, sessions = cache.namespace("users"), cache.namespace("sessions")
    assert users.get("ada") == (1815, 1)
    assert users.namespace("admins").get("grace") == (1906, 2)
    assert (sessions.get("before clear"), sessions.get("after clear")) == (MISS, (2, 4))

    assert (cache.incr("counter"), cache.incr("expiring counter"), users.incr("counter")) == (42, -4, 8)
    assert cache.ttl("counter") is None
    assert 0 < cache.ttl("expiring counter") < math.inf

    calls, _ = _memoized_calls(cache, lambda: "computed again")
    expected = {name: "computed again" if name.startswith("invalidated") else name for name in calls}
    assert {name: call() for name, call in calls.items()} == expected

    assert (cache.get("tag kept")[0], cache.get("tag cleared")) == ("stored", MISS)
    cache.clear_tag("shared")
    users.clear()
    assert cache.get("tag kept") == users.get("ada") == MISS


def fixed_clock():
    """Return a clock that stands at the start of the year 2100, so that expiry times are the same in every run."""
    clock = package.ManualClock()
    # The clock is read in whole milliseconds: aim at the middle of one.
    clock.advance(4_102_444_800.0005 - clock.now())
    return clock


def write_fixed(cache):
    """Write entries whose stored bytes are the same in every run, if the cache has `fixed_clock()`.

    Nothing here compresses: a newer LZ4 or zstd library may choose other bytes without changing the format.
    """
    noise = random.Random(2)
    cache.put("plain", {"name": "Ada", "scores": [1, 2.5, None], "noise": noise.randbytes(900)}, noise.getrandbits(62))
    cache.put("~escaped", noise.randbytes(200), noise.getrandbits(40))
    cache.put("expiring", "text", noise.getrandbits(40), ttl=60)
    cache.put("touched", 2**70, noise.getrandbits(40), ttl=60)
    cache.touch("touched", 30)
    cache.remove("removed", noise.getrandbits(40))


def _nested_calls(cache, compute):
    """Return outer results by name, each with the function that invalidates what it used."""

    def result(key, inner=lambda: None, within=cache, **options):
        return within.get_or_compute(key, lambda: (inner(), compute())[1], ttl=LONG_TTL, **options)

    def price(product):
        return compute()

    price.__qualname__ = "price"
    price, shop, long_key = cache.memoize(ttl=LONG_TTL)(price), cache.namespace("shop"), "ключ" * 60
    inner = {
        "key": (lambda: result("inner"), lambda: cache.delete("inner")),
        "overwritten key": (lambda: result("overwritten"), lambda: cache.set("overwritten", 1)),
        "long key": (lambda: result(long_key), lambda: cache.delete(long_key)),
        "three levels": (lambda: result("middle", lambda: result("deep")), lambda: cache.delete("deep")),
        "tag": (lambda: result("tagged", tags=["inner"]), lambda: cache.clear_tag("inner")),
        "added tag": (lambda: cache.add_tags("added"), lambda: cache.clear_tag("added")),
        "namespace": (lambda: result("inner", within=shop), shop.clear),
        "call": (lambda: price("tea"), lambda: price.invalidate("tea")),
        "function": (lambda: price("milk"), price.invalidate_all),
    }
    return {
        name: (lambda name=name, call=call: result(f"outer {name}", call), invalidate)
        for name, (call, invalidate) in inner.items()
    }


def write_dependencies(cache):
    """Write results that have used other results, and a delete record of each kind. The cache has `guard_sets`."""
    for outer, _ in _nested_calls(cache, lambda: "stored").values():
        # The first result with a new tag from `add_tags` is not stored.
        assert outer() == outer() == "stored"
    cache.delete("deleted")
    assert cache.add("lock", "token")
    cache.delete("lock")


def check_dependencies(cache):
    """Check that each outer result of `write_dependencies` is a hit until what it used is invalidated."""
    for name, (outer, invalidate) in _nested_calls(cache, lambda: "computed again").items():
        assert outer() == "stored", name
        invalidate()
        assert outer() == "computed again", name
