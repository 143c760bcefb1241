"""`get_and_touch` goes through the `get` and `touch` of a subclass, and still touches the value that it returns."""

import threading
from typing import Any

from distributed_consistent_cache import Cache


def test_get_and_touch_extends_a_counter_that_changes_after_every_read():
    class Busy(Cache[Any]):
        is_reading = threading.Lock()

        def get(self, *args, **kwargs):
            found = super().get(*args, **kwargs)
            if self.is_reading.acquire(blocking=False):
                self.incr("visits")
                self.is_reading.release()
            return found

    with Busy(nodes=1) as cache:
        cache.set("visits", 0, 600)
        cache.get_and_touch("visits", 3600)
        assert (cache.ttl("visits") or 0) > 600


def test_get_and_touch_returns_the_value_that_a_subclass_has_touched():
    touched = []
    later_values = ["revoked"]

    class Audited(Cache[Any]):
        def get(self, *args, **kwargs):
            found = super().get(*args, **kwargs)
            if later_values:
                self.set("session", later_values.pop(), 600)
            return found

        def touch(self, key, ttl):
            touched.append(key)
            return super().touch(key, ttl)

    with Audited(nodes=1) as cache:
        cache.set("session", "first", 600)

        assert cache.get_and_touch("session", 3600)[0] == "revoked"
        assert set(touched) == {"session"}


def test_get_and_touch_without_a_race_calls_each_method_of_a_subclass_once():
    calls = []

    class Audited(Cache[Any]):
        def get(self, *args, **kwargs):
            calls.append("get")
            return super().get(*args, **kwargs)

        def touch(self, key, ttl):
            calls.append("touch")
            return super().touch(key, ttl)

    with Audited(nodes=1) as cache:
        cache.set("session", "first", 600)
        calls.clear()

        assert cache.get_and_touch("session", 3600)[0] == "first"
        assert (calls, cache.stats().hits) == (["get", "touch"], 1)
