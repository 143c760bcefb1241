"""A call that reads and then writes leaves alone a value that another caller has written in between."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from distributed_consistent_cache.mapping import CacheMapping

# The writes of other callers. Unpickling a `Session` makes the next one.
during_reads: list[Any] = []


def load_session(name):
    if during_reads:
        with ThreadPoolExecutor(1) as other:
            other.submit(during_reads.pop(0)).result()
    return name


class Session:
    def __init__(self, name):
        self.name = name

    def __reduce__(self):
        return load_session, (self.name,)


@pytest.fixture(autouse=True)
def _no_writes_left():
    yield
    during_reads.clear()


@pytest.mark.parametrize("place", [lambda cache: cache, lambda cache: cache.namespace("shop")], ids=["root", "inner"])
def test_get_and_touch_touches_only_the_value_that_it_returns(cache, style, place):
    entries = place(cache)
    ttls_before_overwrite = []

    def overwrite():
        ttls_before_overwrite.append(entries.ttl("session"))
        entries.set("session", "revoked", 600)

    entries.set("session", Session("first"), 600)
    during_reads.extend([lambda: entries.set("session", Session("second"), 600), overwrite])

    assert style.run(place(style.of(cache)).get_and_touch("session", 3600))[0] == "revoked"
    assert ttls_before_overwrite[0] <= 600 < entries.ttl("session")


def test_get_and_touch_ends_when_every_read_is_overtaken(cache, style):
    cache.set("session", Session("first"), 600)
    during_reads.extend([lambda: cache.set("session", Session("later"), 600)] * 100)

    assert style.run(style.of(cache).get_and_touch("session", 3600))[0] == "later"
    assert during_reads
    assert cache.ttl("session") <= 600


def test_get_and_touch_revives_no_value_that_is_deleted_meanwhile(cache, style):
    cache.set("session", Session("first"), 600)
    during_reads.append(lambda: cache.delete("session"))

    assert style.run(style.of(cache).get_and_touch("session", 3600))[0] == "first"
    assert "session" not in cache


def test_setdefault_keeps_a_value_that_is_added_after_its_read_missed(cache):
    class Raced:
        add = cache.add
        put = cache.put

        def get(self, key):
            cache.delete(key)
            missed = cache.get(key)
            cache.set(key, "theirs")
            self.get = cache.get  # type: ignore[method-assign]
            return missed

    cache.set("owner", "first")
    raced: Any = Raced()
    assert (CacheMapping(raced).setdefault("owner", "ours"), cache.get_value("owner")) == ("theirs", "theirs")
