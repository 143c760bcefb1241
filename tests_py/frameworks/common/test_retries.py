"""A backend's write that has failed takes effect once, and reports what the journal's retry did."""

import asyncio
import contextlib
import random
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import django
import pytest
from celery import Celery
from django.conf import settings

from distributed_consistent_cache._backends import stalls as _stalls
from distributed_consistent_cache._core import _StallOps
from distributed_consistent_cache._drivers.driver import Driver
from distributed_consistent_cache.contrib import cachelib, celery
from distributed_consistent_cache.contrib.django import Cache, _call_runner
from distributed_consistent_cache.testing import failing
from faults.proxy import Proxy
from support import servers
from support.connecting import TIMEOUT_SECONDS, wait_until_live
from support.helpers import wait_until


def django_backend(url, **options):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    return Cache(url, {"OPTIONS": options})


# More than the journal keeps for a retry.
LARGE = random.Random(0).randbytes(40_000)
# Where the header of a record has its write time.
WRITE_TIME_OFFSET = 24

FLASK = partial(cachelib.Cache, key_prefix="site")
# Each way to delete "key", and its result if the key had a value.
DELETES = {
    "delete": (django_backend, lambda cache: cache.delete("key"), True),
    "adelete": (django_backend, lambda cache: asyncio.run(cache.adelete("key")), True),
    "delete_many": (django_backend, lambda cache: cache.delete_many(["key", "absent"]), 1),
    "set": (django_backend, lambda cache: cache.set("key", 1, 0), True),
    "set_many": (django_backend, lambda cache: cache.set_many({"key": 1}, 0), []),
    "touch": (django_backend, lambda cache: cache.touch("key", 0), True),
    "clear": (django_backend, lambda cache: cache.clear(), None),
    "unguarded": (partial(django_backend, guard_sets=False), lambda cache: cache.delete("key"), True),
    "cachelib": (cachelib.Cache, lambda cache: cache.delete("key"), True),
    "flask-delete": (FLASK, lambda cache: cache.delete("key"), True),
    "flask-delete_many": (FLASK, lambda cache: cache.delete_many("key"), ["key"]),
    "flask-clear": (FLASK, lambda cache: cache.clear(), True),
}


@pytest.fixture(params=["server", pytest.param("fleet", marks=pytest.mark.slow)])
def workers(request):
    """Opens two backends with clients of their own. The second has no near cache."""
    url = " ".join(server.url for server in servers.three()[: 1 if request.param == "server" else 3])
    options = {"prefix": f"{uuid.uuid4().hex}:", "timeout": TIMEOUT_SECONDS, "unsigned": True}

    def open_both(backend):
        both = backend(url, **options), backend(url, near=None, **options)
        for worker in both:
            wait_until_live(stack.enter_context(worker.cache))
        return both

    with contextlib.ExitStack() as stack:
        yield open_both


@contextlib.contextmanager
def interrupted(backend, *, before_retry=lambda: None, after_retry=lambda: None, at_once=True):
    """Makes the backend's next write fail. The journal retries it during the backend's first pause.

    Without `at_once`, the outage begins when the value that this yields is first serialized.
    """
    pauses = []

    async def pause(_wait):
        if not pauses:
            if backend.cache.wait_for_invalidations(0):
                # A read before the write has failed.
                return False
            before_retry()
            outage.close()
            assert backend.cache.wait_for_invalidations(60)
            wait_until_live(backend.cache)
            after_retry()
        else:
            time.sleep(0.05)
        pauses.append(True)
        return len(pauses) < 1000

    class Tripwire:
        def __reduce__(self):
            if not pauses:
                outage.enter_context(failing(backend.cache))
            return int, (0,)

    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as outage:
        patch.setattr(_stalls.Wait, "pause", pause)
        if at_once:
            outage.enter_context(failing(backend.cache))
        yield Tripwire()
    assert pauses


@pytest.mark.parametrize(("backend", "delete", "result"), DELETES.values(), ids=DELETES)
def test_failed_delete_spares_the_next_holders_lock(workers, backend, delete, result):
    first, second = workers(backend)
    assert first.add("key", "first")
    assert first.get("key") == "first"

    with interrupted(first, after_retry=lambda: wait_until(lambda: second.add("key", "second"))):
        found = delete(first)

    assert (found, second.get("key")) == (result, "second")


def test_retried_delete_returns_false_if_an_earlier_retried_delete_has_removed_the_value(workers):
    first, _ = workers(django_backend)
    first.set("key", 1)
    with failing(first.cache):
        assert not first.delete("key")
    assert first.cache.wait_for_invalidations(60)
    wait_until_live(first.cache)

    with interrupted(first):
        assert not first.delete("key")


def test_failed_delete_removes_a_counter_that_was_incremented_before_the_retry(workers):
    first, second = workers(django_backend)
    first.set("key", 100)

    with interrupted(first, before_retry=lambda: second.incr("key")):
        assert first.delete("key")

    assert second.get("key") is None


@pytest.mark.parametrize("method", ["set", "set_many"])
def test_failed_set_does_not_undo_the_increment_of_its_value(workers, method):
    first, second = workers(django_backend)
    first.set("key", 100)

    with interrupted(first, after_retry=lambda: second.incr("key")):
        assert first.set("key", 0) if method == "set" else first.set_many({"key": 0, "new": 0}) == []

    assert second.get_many(["key", "new"]) == ({"key": 1} if method == "set" else {"key": 1, "new": 0})


@pytest.mark.parametrize("why", ["new key", "large value", "incremented"])
def test_failed_set_that_the_journal_cannot_store_is_sent_again(workers, why):
    first, second = workers(django_backend)
    value = LARGE if why == "large value" else 0
    if why != "new key":
        first.set("key", 100)

    with interrupted(first, before_retry=lambda: why == "incremented" and second.incr("key")):
        assert first.set("key", value)

    assert second.get("key") == value


# Writes that succeed only on a missing key, or have another result there.
CREATIONS = {
    "add": lambda cache: cache.add("job", 5),
    "incr": lambda cache: cache.incr("job", ignore_key_check=True) == 1,
}


@pytest.mark.parametrize("when", ["before_retry", "after_retry"])
@pytest.mark.parametrize("create", CREATIONS.values(), ids=CREATIONS)
def test_unsent_set_overwrites_a_key_that_another_worker_has_created_meanwhile(workers, create, when):
    first, second = workers(django_backend)

    with interrupted(first, **{when: lambda: wait_until(lambda: create(second))}):
        assert first.set("job", 100)

    assert second.get("job") == 100


class LosingRequest(Proxy):
    """Closes all connections instead of forwarding the first request for the key "job"."""

    has_lost = False

    def forward(self, piece):
        if self.has_lost or b"job" not in piece:
            return piece
        self.has_lost = True
        self.cut()
        return b""


@pytest.mark.fault
def test_set_that_never_arrived_is_sent_again_and_overwrites_a_later_add(start_server, monkeypatch):
    async def pause(_wait):
        proxy.heal()
        assert first.cache.wait_for_invalidations(60)
        wait_until_live(first.cache)
        added.append(second.add("job", 5))
        return len(added) < 1000

    added = []
    server = start_server()
    options = {"timeout": TIMEOUT_SECONDS, "unsigned": True, "near": None}
    monkeypatch.setattr(_stalls.Wait, "pause", pause)
    with LosingRequest(server.socket, f"{server.socket}-proxy") as proxy:
        first = django_backend(f"{server.url}-proxy", **options)
        second = django_backend(server.url, **options)
        with first.cache, second.cache:
            wait_until_live(first.cache)
            assert first.set("job", 100)
            assert (added[0], second.get("job")) == (True, 100)


CREATIONS = {
    "add": lambda cache: cache.add("job", 5),
    "incr": lambda cache: cache.incr("job", 5, ignore_key_check=True),
    "add-and-incr": lambda cache: cache.add("job", 4) and cache.incr("job"),
    "add-and-replace": lambda cache: (cache.add("job", 4), time.sleep(0.1), cache.set("job", 5, xx=True)),
}


@pytest.mark.fault
@pytest.mark.parametrize("create", CREATIONS.values(), ids=CREATIONS)
@pytest.mark.parametrize("method", ["set", "set_many"])
def test_unanswered_set_fails_if_another_worker_has_created_its_key(start_server, monkeypatch, method, create):
    async def pause(_wait):
        # The workers' clocks may differ a little.
        time.sleep(0.1)
        if second.get("job") is None:
            create(second)
            proxy.heal()
        return time.monotonic() < deadline

    deadline = time.monotonic() + 60
    server = start_server()
    options = {"timeout": TIMEOUT_SECONDS, "unsigned": True, "near": None, "guard_sets": False}
    monkeypatch.setattr(_stalls.Wait, "pause", pause)
    with LosingRequest(server.socket, f"{server.socket}-proxy") as proxy:
        first = django_backend(f"{server.url}-proxy", **options)
        second = django_backend(server.url, **options)
        with first.cache, second.cache:
            wait_until_live(first.cache)
            if method == "set":
                assert first.set("job", 100) is False
            else:
                assert first.set_many({"job": 100, "other": 1}) == ["job"]
                assert second.get("other") == 1
            assert second.get("job") == 5


@pytest.mark.fault
def test_failed_set_of_a_large_value_is_stored_although_the_server_restarts_during_its_retry(start_server):
    server = start_server()
    cache = django_backend(server.url, timeout=TIMEOUT_SECONDS, unsigned=True, near=None)

    def restart():
        server.kill()
        server.start(saved=True)
        wait_until(lambda: cache.cache.stats().journal["replays"] > 0)
        assert cache.cache.wait_for_invalidations(60)

    with cache.cache:
        cache.set("job", 100)
        server.ask("SAVE")
        with interrupted(cache, after_retry=restart):
            assert cache.set("job", LARGE)

        assert cache.get("job") == LARGE


def test_failed_set_of_a_large_value_is_stored_although_its_retry_deleted_a_concurrent_set(workers, monkeypatch):
    first, second = workers(django_backend)
    began_us = _StallOps.now_us(first.cache)
    # As if another thread had made this set after the next one began.
    assert first.set("job", "small")
    monkeypatch.setattr(_call_runner, "_StallOps", SimpleNamespace(now_us=lambda _cache: began_us))

    with interrupted(first):
        assert first.set("job", LARGE)

    assert second.get("job") == LARGE


def share_millisecond(server, patch):
    """Gives the value of "job" the write time of the backend's next failed call, before the backend looks at it."""
    resume = _stalls.FailedWrite.resume

    def redated(failed):
        (name,) = server.ask("KEYS", "*:job")
        server.ask("SETRANGE", name, WRITE_TIME_OFFSET, (failed._since_us // 1000).to_bytes(6, "big"))
        return resume(failed)

    patch.setattr(_stalls.FailedWrite, "resume", redated)


def test_unsent_set_overwrites_an_incremented_counter_created_in_the_same_millisecond(start_server, monkeypatch):
    server = start_server()
    options = {"timeout": TIMEOUT_SECONDS, "unsigned": True}
    first = django_backend(server.url, **options)
    second = django_backend(server.url, near=None, **options)
    share_millisecond(server, monkeypatch)

    with first.cache, second.cache:
        second.set("job", 100)
        wait_until_live(first.cache)
        with interrupted(first, before_retry=lambda: second.incr("job")):
            assert first.set("job", 0)

        assert second.get("job") == 0


@pytest.mark.parametrize("backend", [django_backend, FLASK], ids=["django", "flask"])
def test_partly_failed_set_many_does_not_resend_its_acknowledged_keys(workers, backend):
    first, second = workers(backend)
    first.set("old", 100)
    # A batch has at most 2,048 writes.
    items = dict.fromkeys(["deleted", "replaced", *map(str, range(2100))], 0)

    def change():
        failed_at = first.cache.now()
        wait_until(lambda: second.cache.now() > failed_at)
        assert second.delete("deleted")
        assert second.set("replaced", 1)

    with interrupted(first, before_retry=change, at_once=False) as tripwire:
        first.set_many({**items, "new": tripwire, "old": 0})

    assert [second.get(key) for key in ("deleted", "replaced", "0", "2099", "new", "old")] == [None, 1, 0, 0, 0, 0]


def test_failed_set_many_resends_what_the_journal_cannot_store(workers):
    first, second = workers(django_backend)
    first.set_many({"large": 100, "counter": 100})
    items = {"large": LARGE, "counter": 0, "new": 0}

    with interrupted(first, before_retry=lambda: second.incr("counter")):
        assert first.set_many(items) == []

    assert second.get_many(items) == items


class LosingReplies(Proxy):
    """Once `is_armed`, it drops all replies from the next request for the key "job"."""

    is_armed = False
    is_losing = False

    def forward(self, piece):
        self.is_losing |= self.is_armed and b"job" in piece
        return piece

    def rewrite(self, piece):
        return b"" if self.is_losing else piece


def lose_reply(server, backend, write, later, *, is_outage):
    """Returns the result of a write whose reply is lost, and the value of "job" after another worker's `later`.

    The client repeats the write by itself, or with `is_outage` leaves that to the journal and the backend.
    """

    async def pause(_wait):
        proxy.heal()
        time.sleep(0.05)
        return time.monotonic() < deadline

    deadline = time.monotonic() + 60
    options = {"timeout": TIMEOUT_SECONDS, "unsigned": True, "near": None}
    with (
        LosingReplies(server.socket, f"{server.socket}-proxy") as proxy,
        pytest.MonkeyPatch.context() as patch,
        ThreadPoolExecutor(1) as pool,
    ):
        patch.setattr(_stalls.Wait, "pause", pause)
        first = backend(f"{server.url}-proxy", **options)
        second = backend(server.url, **options)
        with first.cache, second.cache:
            # The server learns the scripts.
            assert first.set("other", 1)
            assert first.set("other", 2)

            result = pool.submit(write, first, partial(setattr, proxy, "is_armed", True))
            wait_until(lambda: second.get("job") == 0)
            # The workers' clocks may differ a little.
            time.sleep(0.1)
            later(second)

            proxy.is_armed = False
            proxy.cut()
            proxy.is_losing = False
            if not is_outage:
                proxy.heal()
            return result.result(), second.get("job")


def set_job(cache, arm):
    arm()
    return cache.set("job", 0)


def aset_job(cache, arm):
    arm()
    return asyncio.run(cache.aset("job", 0))


def set_many_jobs(cache, arm):
    arm()
    return cache.set_many({"job": 0, "other": 0}) == []


def set_job_after_a_miss(cache, arm):
    assert cache.get("job") is None
    return set_job(cache, arm)


SETS = {
    "set": (django_backend, set_job),
    "aset": (django_backend, aset_job),
    "set_many": (django_backend, set_many_jobs),
    "after-a-miss": (django_backend, set_job_after_a_miss),
    "flask": (FLASK, set_job),
}
# Another worker's write, and the value that it leaves.
LATER_WRITES = {
    "set": (lambda cache: cache.set("job", "done"), "done"),
    "incr": (lambda cache: (getattr(cache, "incr", None) or cache.inc)("job"), 1),
    "delete": (lambda cache: cache.delete("job"), None),
    "clear": (lambda cache: cache.clear(), None),
}


@pytest.mark.fault
@pytest.mark.parametrize("is_outage", [False, True], ids=["reset", "outage"])
@pytest.mark.parametrize(("later", "left"), LATER_WRITES.values(), ids=LATER_WRITES)
@pytest.mark.parametrize(("backend", "write"), SETS.values(), ids=SETS)
def test_set_whose_reply_is_lost_spares_a_later_write(start_server, backend, write, later, left, is_outage):
    assert lose_reply(start_server(), backend, write, later, is_outage=is_outage) == (True, left)


@pytest.mark.fault
@pytest.mark.parametrize("is_outage", [False, True], ids=["reset", "outage"])
@pytest.mark.parametrize("ttl", [200, 3000])
def test_set_whose_reply_is_lost_spares_a_later_touch(start_server, ttl, is_outage):
    server = start_server()
    found = lose_reply(server, django_backend, set_job, lambda cache: cache.touch("job", ttl), is_outage=is_outage)
    assert found == (True, 0)

    reader = django_backend(server.url, timeout=TIMEOUT_SECONDS, unsigned=True)
    with reader.cache:
        assert ttl - 90 < reader.ttl("job") <= ttl


def replace_job(cache, arm):
    cache.set("job", 100)
    # The read before the write must be answered.
    with pytest.MonkeyPatch.context() as patch:
        swap = Driver.compare_and_put
        patch.setattr(Driver, "compare_and_put", lambda *args: arm() or swap(*args))
        return cache.set("job", 0, xx=True)


# After an increment, it is unknown whether the replace has come first.
AFTER_A_REPLACE = {
    "nothing": (lambda _: None, True, 0),
    "set": (LATER_WRITES["set"][0], True, "done"),
    "replace": (lambda cache: cache.set("job", 5, xx=True), False, 5),
    "incr": (LATER_WRITES["incr"][0], False, 1),
}


@pytest.mark.fault
@pytest.mark.parametrize("is_outage", [False, True], ids=["reset", "outage"])
@pytest.mark.parametrize(("later", "result", "left"), AFTER_A_REPLACE.values(), ids=AFTER_A_REPLACE)
def test_replace_whose_reply_is_lost_spares_a_later_write(start_server, later, result, left, is_outage):
    assert lose_reply(start_server(), django_backend, replace_job, later, is_outage=is_outage) == (result, left)


@pytest.mark.fault
@pytest.mark.parametrize("case", ["replace", "incr"])
def test_unanswered_replace_spares_a_later_write_if_the_old_value_has_the_same_write_time(
    start_server, monkeypatch, case
):
    later, result, left = AFTER_A_REPLACE[case]
    server = start_server()
    share_millisecond(server, monkeypatch)

    assert lose_reply(server, django_backend, replace_job, later, is_outage=False) == (result, left)


@pytest.mark.parametrize("value", [0, LARGE], ids=["small", "large"])
@pytest.mark.parametrize("later", ["set", "delete", "clear"])
def test_failed_set_spares_a_write_after_the_journals_retry(workers, value, later):
    first, second = workers(django_backend)
    write, left = LATER_WRITES[later]
    first.set("job", 100)

    def write_later():
        # The workers' clocks may differ a little.
        time.sleep(0.1)
        write(second)

    with interrupted(first, after_retry=write_later):
        assert first.set("job", value)

    assert second.get("job") == left


class Overtaking(Proxy):
    """Calls the next of `actions` before it forwards each request for the key "job"."""

    actions = ()

    def forward(self, piece):
        if b"job" in piece and self.actions:
            self.actions.pop(0)()
        return piece


@pytest.mark.parametrize("then", ["an earlier delete", "an eviction"])
def test_set_rejected_by_a_concurrent_delete_is_stored_if_that_tombstone_disappears(start_server, then):
    server = start_server()
    options = {"timeout": TIMEOUT_SECONDS, "unsigned": True, "near": None}
    with Overtaking(server.socket, f"{server.socket}-proxy") as proxy:
        first = django_backend(f"{server.url}-proxy", **options)
        second = django_backend(server.url, **options)
        with first.cache, second.cache:
            first.set("job", "old")
            second.delete("job")
            (name,) = server.ask("KEYS", "*:job")
            earlier_tombstone = server.ask("GET", name)
            time.sleep(0.1)

            def overtake():
                time.sleep(0.1)
                second.delete("job")

            command = ("SET", name, earlier_tombstone) if then == "an earlier delete" else ("DEL", name)
            proxy.actions = [overtake, partial(server.ask, *command)]
            assert first.set("job", "new")
            assert (proxy.actions, second.get("job")) == ([], "new")


def celery_backend(url, **options):
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.cache_backend_options = options
    return celery.Backend(app, url)


@pytest.mark.parametrize("case", ["replaced later", "new key, set later", "new key", "deleted before", "large value"])
def test_failed_put_of_celery_takes_effect_once(workers, monkeypatch, case):
    first, second = workers(celery_backend)
    value = LARGE if case == "large value" else "retry"
    if not case.startswith("new key"):
        first.set("key", "started")
    if case == "deleted before":
        first.delete("key")

    def recover(*_):
        outage.close()
        assert first.cache.wait_for_invalidations(60)
        wait_until_live(first.cache)
        if case.endswith("later"):
            # The workers' clocks may differ a little.
            time.sleep(0.1)
            second.set("key", "success")
        return 0

    monkeypatch.setattr(celery, "_on_retry", recover)
    with contextlib.ExitStack() as outage:
        outage.enter_context(failing(first.cache))
        first.set("key", value)

    assert second.get("key") == ("success" if case.endswith("later") else value)


@pytest.mark.fault
def test_delete_after_a_connection_reset_releases_its_own_lock_but_not_the_next_holders(start_server):
    server = start_server()
    with Proxy(server.socket, f"{server.socket}-proxy") as proxy, ThreadPoolExecutor(1) as pool:
        first = django_backend(f"{server.url}-proxy", unsigned=True)
        second = django_backend(server.url, unsigned=True)
        with first.cache, second.cache:
            for lock in ("a", "b", "c"):
                wait_until(partial(first.add, lock, "first"))
                proxy.cut()
                release = pool.submit(first.delete, lock)
                time.sleep(0.2)
                proxy.heal()

                wait_until(partial(second.add, lock, "second"))
                assert release.result() is True
                assert not second.add(lock, "third")
