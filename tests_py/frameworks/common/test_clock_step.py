"""After a server's clock has stepped back, a later write still wins, as on plain Redis."""

import asyncio
import contextlib
import itertools
import time

import pytest

from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache as Backend
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.shifted_clock import NEEDS_A_SHIM, ShiftedServer

pytestmark = NEEDS_A_SHIM

NUMBERS = itertools.count()
TTL = 86_400


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = ShiftedServer(tmp_path_factory.mktemp("clock"))
    yield server
    server.kill()


class Site:
    """The backends of a worker whose server has a fast clock, until `step_back`."""

    def __init__(self, server, seconds, worker):
        self._server = server
        self._prefix = f"step{next(NUMBERS)}:"
        self.worker = worker
        server.shift(seconds)
        self._start()

    def _start(self):
        # Backends with equal options share their cache.
        options = {"prefix": self._prefix, "timeout": TIMEOUT_SECONDS + next(NUMBERS), "signing_key": "k" * 32}
        self.django = Backend(self._server.url, {"OPTIONS": options})
        self.flask = cachelib.Cache(self._server.url, key_prefix="flask", **options)
        self.cache = self.django.cache

    def step_back(self):
        if self.worker == "new":
            self.close()
        self._server.shift(0)

        if self.worker == "new":
            self._start()
        elif self.worker == "after its heartbeat":
            self.cache.sync()

    def close(self):
        self.flask.cache.close()
        self.cache.close()


@pytest.fixture(params=["before its heartbeat", "after its heartbeat", "new"])
def worker(request):
    return request.param


@pytest.fixture(params=[3, 3600])
def site(request, server, worker):
    with contextlib.closing(Site(server, request.param, worker)) as site:
        yield site


def test_set_replaces_a_value_from_before_the_clock_stepped_back(site):
    values = {"one": "new", "large": "new" * 50_000, "awaited": "new", "a": "new", "b": "new", "c": "new"}
    site.django.set_many(dict.fromkeys(values, "old"), TTL)
    site.step_back()

    assert site.django.set("one", "new", TTL)
    assert site.django.set("large", values["large"], TTL)
    assert asyncio.run(site.django.aset("awaited", "new", TTL))
    assert site.django.set_many(dict.fromkeys("abc", "new"), TTL) == []
    assert site.django.get_many(values) == values


def test_deleted_results_are_cached_again_after_the_clock_stepped_back(site):
    for key in ("before", "after"):
        site.django.get_or_set(key, lambda: "old", TTL)
    site.django.delete("before")
    site.step_back()

    assert site.django.delete("after")
    for key in ("before", "after"):
        assert site.django.get_or_set(key, lambda: "new", TTL) == site.django.get(key) == "new"


def test_released_locks_can_be_taken_after_the_clock_stepped_back(site):
    assert (site.django.add("released", 1, TTL), site.django.delete("released")) == (True, True)
    assert site.django.lock("held", timeout=TTL).acquire(token="mine")
    site.step_back()

    assert [site.django.add("released", 1, TTL) for _ in range(2)] == [True, False]
    lock = site.django.lock("held", timeout=TTL, blocking=False)
    assert not lock.acquire()
    lock.local.token = b"mine"
    lock.extend(1)
    lock.release()
    assert lock.acquire()


@pytest.mark.parametrize("api", ["django", "flask"])
def test_set_after_a_miss_is_stored_despite_a_delete_or_clear_before_the_clock_step(site, api):
    getattr(site, api).clear()
    getattr(site, api).delete("deleted")
    site.step_back()

    backend = getattr(site, api)
    for key in ("cleared", "deleted"):
        assert (backend.get(key), backend.set(key, "new", TTL), backend.get(key)) == (None, True, "new")


def test_incr_touch_and_set_work_on_a_counter_after_the_clock_stepped_back(site):
    site.django.set("visits", 5, TTL)
    site.cache.delete("deleted")
    site.step_back()

    assert (site.django.incr("visits"), site.django.touch("visits", TTL)) == (6, True)
    assert (site.django.set("visits", 0, TTL), site.django.incr("visits")) == (True, 1)
    assert site.cache.incr("deleted") == 1


@pytest.mark.parametrize("worker", ["new"])
@pytest.mark.parametrize("site", [3600], indirect=True)
def test_long_lived_counter_can_be_reset_deleted_and_cleared(site, server):
    """A sum keeps its counter's write time, so its timestamp looks like one that a user has dated ahead."""
    keys = ["reset", "deleted", "cleared"]
    site.django.set_many(dict.fromkeys(keys, 5), TTL)
    created_us = site.cache.now()
    server.shift(3700)
    wait_until(lambda: site.cache.now() > created_us + 90_000_000)
    assert [site.django.incr(key) for key in keys] == [6, 6, 6]
    site.step_back()

    assert (site.django.set("reset", 0, TTL), site.django.incr("reset")) == (True, 1)
    assert (site.django.delete("deleted"), site.django.add("deleted", 0, TTL)) == (True, True)
    site.django.clear()
    wait_until(lambda: site.django.get("cleared") is None)


def test_result_is_cached_again_after_its_tag_was_cleared(site):
    site.cache.get_or_compute("page", lambda: "old", ttl=TTL, tags=["news"])
    site.step_back()

    site.cache.clear_tag("news")
    assert site.cache.get_or_compute("page", lambda: "new", ttl=TTL, tags=["news"]) == "new"
    assert site.cache.get_value("page") == "new"


def test_compare_and_put_fails_if_the_key_was_set_after_the_clock_stepped_back(site):
    site.cache.set("key", "old")
    _, timestamp = site.cache.get("key")
    site.step_back()

    assert site.cache.set("key", "new")
    assert not site.cache.compare_and_put("key", "from old", timestamp)


@pytest.mark.parametrize("worker", ["before its heartbeat", "after its heartbeat"])
def test_clear_removes_values_from_before_the_clock_stepped_back(site):
    site.django.set("key", "old", TTL)
    site.step_back()

    site.django.clear()
    assert site.django.get("key") is None
    assert (site.django.set("key", "new", TTL), site.django.get("key")) == (True, "new")


@pytest.mark.parametrize("worker", ["new"])
@pytest.mark.parametrize("site", [3600], indirect=True)
def test_clear_by_a_new_worker_eventually_deletes_values_from_before_the_clock_stepped_back(site):
    """The sweep recognizes only a step of over 5 s. `src/limits.md` states that."""
    site.django.set("key", "old", TTL)
    site.step_back()

    site.django.clear()
    assert site.django.set("later", "new", TTL)
    wait_until(lambda: site.django.get("key") is None)
    assert site.django.get("later") == "new"


@pytest.mark.parametrize("worker", ["new"])
def test_put_with_a_lower_explicit_timestamp_is_still_rejected_after_the_clock_stepped_back(site):
    site.cache.set("key", "old")
    real_time_us = time.time_ns() // 1000
    site.step_back()

    assert not site.cache.put("key", "new", real_time_us)
