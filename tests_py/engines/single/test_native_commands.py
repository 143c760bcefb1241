"""Adds and fills use `SET NX` and `SET IFEQ` where those decide, and the script everywhere else."""

import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import CacheError
from support.counting import CountingProxy, calls
from support.helpers import wait_until

# A fill that lasts this long renews its lease, with one more script.
RENEWAL_SECONDS = 2.5


def has_set_if_equal(cache):
    software, version = cache.servers()[0].version.split()
    return tuple(map(int, version.split(".")[:2])) >= {"valkey": (8, 1), "redis": (8, 4)}[software]


def test_adds_of_new_keys_and_of_present_ones_need_no_script(each_release, connect):
    with connect(each_release.url) as cache:
        assert all(cache.add(f"first {number}", 1) for number in range(8))
        scripts = calls(each_release, "evalsha")
        assert (cache.add("key", 1, ttl=600), cache.add("key", 2), cache.add("for ever", 3)) == (True, False, True)
        assert calls(each_release, "evalsha") == scripts
        assert (cache.get_value("key"), cache.ttl("for ever")) == (1, None)
        assert each_release.ask("TTL", "dcc:key") in range(500, 611)


def test_lock_takes_a_second_round_trip_at_most_once(start, connect):
    with CountingProxy(start()) as proxy, connect(proxy.url, near=None) as cache:
        assert all(cache.add(f"first {number}", 1) for number in range(8))
        for number in range(100):
            assert (cache.add("lock", number, ttl=60), cache.add("lock", -1, ttl=60)) == (True, False)
            assert cache.remove("lock")
        assert sum(b"dcc:lock" in message for message in proxy.messages) == 300 + 1


def test_add_replaces_a_cleared_value_and_leaves_a_foreign_key(start, connect):
    server = start()
    with connect(server.url, near=None) as cache:
        assert all(cache.add(f"first {number}", 1) for number in range(8))
        server.ask("SET", "dcc:foreign", "")
        with pytest.raises(CacheError, match="choose another prefix"):
            cache.add("foreign", 1)
        assert server.ask("GET", "dcc:foreign") == b""
    with connect(server.url, near=None) as cache, connect(server.url) as other:
        assert all(cache.add(f"second {number}", 1) for number in range(8))
        other.clear()
        assert cache.add("second 0", 2)
        assert other.get_value("second 0") == 2


def test_fill_of_a_new_key_releases_no_lease(each_release, connect):
    with connect(each_release.url) as cache:
        began = time.monotonic()
        assert [cache.get_or_compute(f"key {number}", lambda: 7, ttl=600) for number in range(10)] == [7] * 10
        renewals_max = (time.monotonic() - began) // RENEWAL_SECONDS

        assert 0 <= calls(each_release, "evalsha") - (10 if has_set_if_equal(cache) else 20) <= renewals_max
        assert cache.get_value("key 9") == 7
        assert each_release.ask("TTL", "dcc:key 9") in range(500, 611)


@pytest.mark.parametrize("before", ["nothing", "a tombstone"])
@pytest.mark.parametrize("meanwhile", ["remove", "put", "clear", "eviction"])
def test_fill_loses_to_a_change_and_leaves_no_lease(start, before, meanwhile, connect):
    server = start()
    with connect(server.url, near=None) as cache, connect(server.url) as other:
        changes = {
            "remove": lambda: other.remove("key"),
            "put": lambda: other.put("key", "new"),
            "clear": other.clear,
            "eviction": lambda: server.ask("DEL", "dcc:key"),
        }

        def compute():
            changes[meanwhile]()
            return "old"

        if before == "a tombstone":
            cache.remove("key")
        assert cache.get_or_compute("key", compute, ttl=60) == ("new" if meanwhile == "put" else "old")
        assert cache.get_value("key") == ("new" if meanwhile == "put" else None)
        assert server.ask("KEYS", "*~fills*") == []


@pytest.mark.parametrize("meanwhile", ["clear", "eviction"])
def test_fill_leaves_no_lease_if_another_has_begun_on_its_key(start, meanwhile, connect):
    server = start()
    is_running = threading.Event()
    may_end = threading.Event()

    with connect(server.url, near=None) as cache, connect(server.url) as other, ThreadPoolExecutor(1) as pool:

        def compute_slowly():
            is_running.set()
            may_end.wait(60)

        def compute():
            other.clear() if meanwhile == "clear" else server.ask("DEL", "dcc:key")
            pool.submit(other.get_or_compute, "key", compute_slowly, ttl=60)
            assert is_running.wait(60)

        cache.remove("key")
        cache.get_or_compute("key", compute, ttl=60)
        leases = server.ask("KEYS", "*~fills*")
        may_end.set()
    assert leases == []


def test_fills_that_learn_of_a_clear_when_they_begin_leave_no_lease(start, connect):
    server, keys = start(), ["a", "b"]
    with connect(server.url, near=None) as cache, connect(server.url) as other:
        cache.remove_many(keys)
        other.clear()
        assert cache.get_or_compute_many(keys, lambda missing: dict.fromkeys(missing, 7), ttl=60) == {"a": 7, "b": 7}
        assert server.ask("KEYS", "*~fills*") == []


class WithoutIfEqual(CountingProxy):
    """Reports a version that has `SET IFEQ`, and has the server reject that option."""

    rejections = 0

    def forward(self, data):
        data, count = re.subn(rb"\$4\r\nIFEQ", b"$4\r\nIFXX", data)
        self.rejections += count
        return data

    def rewrite(self, data):
        return re.sub(rb"\$7\r\nversion\r\n\$\d+\r\n[\d.]+", b"$7\r\nversion\r\n$5\r\n9.0.0", data)


def test_proxy_without_set_if_equal_is_asked_once(start, connect):
    with WithoutIfEqual(start()) as proxy, connect(proxy.url, near=None) as cache:
        for number in range(10):
            assert cache.get_or_compute(f"key {number}", lambda: 7, ttl=60) == cache.get_value(f"key {number}") == 7
        assert proxy.rejections == 1


@pytest.mark.parametrize("ttl", [None, 600])
def test_batch_is_stored_with_its_ttl_and_invalidates_near_caches(each_release, ttl, connect):
    url, keys = each_release.url, [f"key {number}" for number in range(20)]
    with connect(url, near=None) as cache, connect(url, staleness=600) as other:
        assert cache.put_many(dict.fromkeys(keys[:10], "old"), ttl=60) == []
        assert len(other.get_many(keys)) == 10
        assert cache.put_many(dict.fromkeys(keys, "new"), ttl=ttl) == []
        wait_until(lambda: [other.get_value(key) for key in keys] == ["new"] * 20)
        assert {each_release.ask("TTL", f"dcc:{key}") for key in keys} <= ({*range(500, 611)} if ttl else {-1})
        each_release.ask("SET", "dcc:foreign", "")
        with pytest.raises(CacheError, match="choose another prefix"):
            cache.put_many(dict.fromkeys([*keys, "foreign"], "newer"), ttl=ttl)
        assert (each_release.ask("GET", "dcc:foreign"), cache.get_value("key 0")) == (b"", "newer")


def test_batch_causes_no_denial_without_mset(start, connect):
    server = start("--user", "default", "on", "nopass", "~*", "+@all", "-mset")
    with connect(server.url, near=None) as cache:
        assert cache.put_many(dict.fromkeys("abcde", 1)) == []
        assert len(cache.get_many(list("abcde"))) == 5
    assert server.ask("ACL", "LOG") == []
