"""A set or add after a miss loses to another context's delete since that miss, and to nothing else."""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import django
import flask
import flask_caching
import pytest
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache.backends.redis import RedisCache
from django.core.exceptions import ImproperlyConfigured

from distributed_consistent_cache import AsyncCache, Cache, CacheError
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache as Backend
from faults.proxy import Proxy
from support import servers, topologies
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until

NUMBERS = itertools.count()
PLACES = ["process", "server", "cluster", "fleet"]
APIS = ["django", "async django", "cachelib", "Cache", "async namespace"]


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture(scope="module")
def server():
    server = servers.Server()
    yield server
    server.kill()


@pytest.fixture(scope="module")
def cluster():
    with topologies.Cluster() as cluster:
        yield cluster


class Site:
    """One interface to the cache of each API. `site.request()` makes calls in a context of its own."""

    def __init__(self, api, url, **options):
        self.api, self.runner = api, asyncio.Runner()
        if not url.startswith("memory"):
            options |= {
                "prefix": f"guarded{next(NUMBERS)}:",
                "timeout": TIMEOUT_SECONDS,
                "signing_key": "a key for these tests",
            }
        else:
            # Backends with equal options share their cache.
            options["node_capacity"] = (1 << 24) + next(NUMBERS)
        if "django" in api:
            self.target = Backend(url, {"OPTIONS": options})
            self.cache = self.target.cache
        elif api == "cachelib":
            self.target = cachelib.Cache(url, key_prefix="flask", **options)
            self.cache = self.target.cache
        else:
            self.cache = Cache.from_url(url, **{"guard_sets": True} | options)
            self.target = self.cache if api == "Cache" else AsyncCache(self.cache).namespace("outer").namespace("inner")

    def request(self):
        return Request(self)

    def close(self):
        self.cache.close()
        self.runner.close()


class Request:
    def __init__(self, site):
        self._site, self._context = site, contextvars.Context()

    def __getattr__(self, name):
        api, target = self._site.api, self._site.target
        name = f"a{name}" if api == "async django" else "get_value" if name == "get" and not is_backend(api) else name
        return functools.partial(self._call, getattr(target, name))

    def _call(self, method, *args):
        result = self._context.run(method, *args)
        return self._site.runner.run(result, context=self._context) if inspect.iscoroutine(result) else result


def is_backend(api):
    return "django" in api or api == "cachelib"


@pytest.fixture
def url(request, place):
    if place == "fleet":
        return " ".join(one.url for one in servers.three())
    return "memory://" if place == "process" else request.getfixturevalue(place).url


@pytest.fixture
def site(api, url):
    with contextlib.closing(Site(api, url)) as site:
        yield site


def everywhere(*apis):
    return lambda test: pytest.mark.parametrize("place", PLACES)(pytest.mark.parametrize("api", apis or APIS)(test))


def on_one_server(*apis):
    return lambda test: pytest.mark.parametrize("place", PLACES[:2])(pytest.mark.parametrize("api", apis or APIS)(test))


def fill(site, key, value, method="set"):
    request = site.request()
    assert request.get(key) is None
    assert getattr(request, method)(key, value)


@everywhere()
def test_set_or_add_after_a_miss_loses_to_a_delete(site):
    cases = list(itertools.product(["set", "add"], ["delete", "clear"], [None, "new"]))
    for method, invalidation, refill in cases:
        slow, key = site.request(), f"{method}-{invalidation}-{refill}"
        assert slow.get(key) is None
        site.request().delete(key) if invalidation == "delete" else site.request().clear()
        if refill:
            fill(site, key, refill)
        assert getattr(slow, method)(key, "old") is False, key
        assert site.request().get(key) == (refill if method == "add" else None), key
        # The miss has had its set.
        assert slow.set(key, "next")
        assert site.request().get(key) == "next"
    # An add that meets the refill has failed as it always does.
    assert 6 <= site.cache.stats().sets_lost <= len(cases) - 1


@everywhere()
def test_set_that_loses_to_a_delete_removes_a_refilled_value_only_if_it_differs_from_its_own(site):
    for refill, expected in (("admin", None), ("guest", "guest")):
        editor = site.request()
        assert editor.get(refill) is None
        site.request().delete(refill)
        fill(site, refill, refill)

        assert editor.set(refill, "guest") is False
        assert site.request().get(refill) == expected


@everywhere()
def test_set_after_a_miss_is_stored_unless_another_request_has_deleted_the_key_since(site):
    first, second, other = site.request(), site.request(), site.request()
    other.delete("earlier")
    assert (first.get("earlier"), first.set("earlier", 1), other.get("earlier")) == (None, True, 1)

    assert (first.get("own"), first.delete("own"), first.set("own", 1), other.get("own")) == (None, False, True, 1)

    assert (first.get("written"), second.get("written")) == (None, None)
    assert (second.set("written", 1), other.set("written", 2), first.set("written", 3)) == (True, True, True)
    assert other.get("written") == 3

    for key, later_read in (("missed-again", None), ("hit", "refill")):
        assert first.get(key) is None
        other.delete(key)
        if later_read:
            other.set(key, later_read)
        assert (first.get(key), first.set(key, 1), other.get(key)) == (later_read, True, 1)

    first.get("cleared")
    first.clear()
    assert (first.set("cleared", 1), other.get("cleared")) == (True, 1)
    assert site.cache.stats().sets_lost == 0


@everywhere()
def test_lock_can_be_taken_after_another_holder_has_released_it(site):
    for key, looks_first in (("blind", False), ("careful", True)):
        waiter, holder = site.request(), site.request()
        assert waiter.get(key) is None
        if looks_first:
            assert holder.get(key) is None
        assert (holder.add(key, "holder"), holder.delete(key)) == (True, True)
        assert (waiter.add(key, "waiter"), holder.add(key, "again"), holder.get(key)) == (True, False, "waiter")


@on_one_server()
def test_lock_can_be_released_by_another_context_of_its_process(site):
    waiter = site.request()
    assert waiter.get("lock") is None
    assert (site.request().add("lock", {"holder": 1}), site.request().delete("lock")) == (True, True)
    assert waiter.add("lock", {"holder": 2})


@on_one_server()
def test_two_callers_that_have_missed_do_not_both_take_a_lock(site):
    for key, order in (("in-order", 1), ("reversed", -1)):
        both = [site.request(), site.request()]
        assert [request.get(key) for request in both] == [None, None]
        assert [request.add(key, "token") for request in both[::order]] == [True, False]


@on_one_server()
def test_add_after_a_miss_loses_to_the_delete_of_a_row_that_was_cached_with_add(site):
    slow, editor = site.request(), site.request()
    assert (slow.get("row"), editor.get("row"), editor.add("row", {"role": "admin"})) == (None, None, True)
    editor.delete("row")
    assert (slow.add("row", {"role": "admin"}), editor.get("row")) == (False, None)


@on_one_server()
def test_set_after_a_miss_loses_even_to_a_delete_that_releases_a_lock(site):
    slow, editor = site.request(), site.request()
    assert (slow.get("row"), editor.add("row", "admin"), editor.delete("row")) == (None, True, True)
    fill(site, "row", "guest")
    assert (slow.set("row", "admin"), editor.get("row")) == (False, None)


@everywhere("django", "async django", "cachelib")
def test_bulk_set_stores_the_keys_that_were_not_deleted(site):
    slow, other, keys = site.request(), site.request(), ["deleted", "refilled", "filled", "calm", "unread"]
    is_django = "django" in site.api

    def get_many(request, keys):
        return request.get_many(keys) if is_django else {k: v for k, v in request.get_dict(*keys).items() if v}

    assert get_many(slow, keys[:4]) == {}
    other.delete_many(["deleted", "refilled", "unread"]) if is_django else other.delete_many(*keys[:2], "unread")
    fill(site, "refilled", "new")
    fill(site, "filled", "new")
    assert sorted(slow.set_many(dict.fromkeys(keys, "old"))) == (keys[:2] if is_django else sorted(keys[2:]))
    assert get_many(other, keys) == {"filled": "old", "calm": "old", "unread": "old"}
    assert site.cache.stats().sets_lost == 2


@on_one_server("django", "async django")
def test_set_after_has_key_loses_to_a_delete_by_a_zero_timeout_or_incr_version(site):
    deletes = {
        "set": lambda request, key: request.set(key, 1, 0),
        "set_many": lambda request, key: request.set_many({key: 1}, 0),
        "touch": lambda request, key: request.touch(key, 0),
        "incr_version": lambda request, key: request.set(key, 1) and request.incr_version(key),
    }
    for key, delete in deletes.items():
        slow = site.request()
        assert not slow.has_key(key)
        delete(site.request(), key)
        fill(site, key, "new")
        assert (slow.set(key, "old"), site.request().get(key)) == (False, None), key


@on_one_server("django", "async django")
@pytest.mark.parametrize("method", ["set", "add"])
def test_counter_that_is_reset_during_its_creation_still_counts(site, method):
    request = site.request()
    assert request.get("attempts") is None
    site.request().delete("attempts")
    assert (getattr(request, method)("attempts", 0, 1000), request.incr("attempts")) == (method == "add", 1)
    assert 900 < site.target.ttl("attempts") <= 1000
    site.request().delete("attempts")
    with pytest.raises(ValueError, match="not found"):
        request.incr("attempts")


def request_after_reset(site, key):
    """A request that has missed a key, which another has then deleted."""
    request = site.request()
    assert request.get(key) is None
    site.request().delete(key)
    return request


def count(site, request, key, delta):
    if site.api == "cachelib":
        return request.inc(key, delta) if delta > 0 else request.dec(key, -delta)
    return request.decr(key, -delta) if delta < 0 and "django" in site.api else request.incr(key, delta)


@on_one_server("django")
def test_float_counter_begins_at_zero_after_a_reset(site):
    request = request_after_reset(site, "spent")
    assert request.add("spent", 0.0, 600)
    assert request.incr("spent", 2.5) == 2.5


@on_one_server("Cache")
def test_incr_after_a_rejected_set_starts_from_zero_once_the_ttl_of_that_set_has_passed(site):
    request = request_after_reset(site, "attempts")
    assert not request.set("attempts", 100, 0.01)
    time.sleep(0.05)
    assert request.incr("attempts") == 1


@everywhere()
def test_rate_limiter_counts_an_attempt_once_if_its_key_was_deleted_since_its_miss(site):
    for start, delta in [(0, 1), (1, 1), (0, 5), (5, 5), (10, -1)]:
        total = start + delta

        key = f"add-or-count:{start}:{delta}"
        request = request_after_reset(site, key)
        if not request.add(key, total, 600):
            count(site, request, key, delta)
        assert site.request().get(key) == total, key

        for method in ("add", "set"):
            key = f"{method}-and-count:{start}:{delta}"
            request = request_after_reset(site, key)
            getattr(request, method)(key, start, 600)
            assert count(site, request, key, delta) == total, key


@on_one_server("django", "cachelib")
def test_incr_after_a_rejected_set_many_starts_from_the_rejected_value(site):
    request = request_after_reset(site, "quota")
    request.set_many({"quota": 10})
    assert count(site, request, "quota", -1) == 9


@on_one_server("django", "cachelib")
def test_incr_after_a_rejected_set_finds_no_counter_if_another_request_has_deleted_the_key_again(site):
    request = request_after_reset(site, "attempts")
    assert not request.set("attempts", 5)
    site.request().delete("attempts")

    if site.api == "cachelib":
        assert request.inc("attempts") == 1
    else:
        with pytest.raises(ValueError, match="not found"):
            request.incr("attempts")


@on_one_server("django")
@pytest.mark.parametrize(("method", "args"), [("delete", ["attempts"]), ("clear", []), ("delete_pattern", ["att*"])])
def test_incr_after_a_rejected_set_raises_if_the_same_request_has_since_deleted_the_key(site, method, args):
    request = site.request()
    assert request.get("attempts") is None
    site.request().delete("attempts")
    assert not request.set("attempts", 5)

    getattr(request, method)(*args)
    with pytest.raises(ValueError, match="not found"):
        request.incr("attempts")


@on_one_server()
def test_set_after_a_miss_is_stored_despite_a_delete_if_guard_sets_is_false(api, url):
    with contextlib.closing(Site(api, url, guard_sets=False)) as site:
        slow = site.request()
        assert (slow.get("key"), site.request().delete("key")) == (None, False)
        assert (slow.set("key", "old"), slow.get("key")) == (True, "old")


def test_guard_sets_must_be_a_bool():
    with pytest.raises(ImproperlyConfigured, match="guard_sets must be True or False"):
        Backend("", {"OPTIONS": {"GUARD_SETS": "maybe"}})
    for make in (cachelib.Cache, Cache):
        with pytest.raises(TypeError, match="guard_sets"):
            make(guard_sets="maybe")


@on_one_server("django")
def test_set_or_add_after_a_miss_loses_to_a_remove_on_the_underlying_cache(site):
    for method in ("set", "add"):
        slow = site.request()
        assert slow.get(method) is None
        site.cache.remove(site.target.make_key(method))
        assert getattr(slow, method)(method, "old") is False


@on_one_server("django")
def test_set_after_a_miss_loses_to_a_delete_even_after_a_newer_value_has_expired(site):
    slow = site.request()
    assert slow.get("key") is None
    site.request().delete("key")
    site.request().set("key", "new", 0.001)
    time.sleep(1.1)
    assert (slow.set("key", "old"), site.request().get("key")) == (False, None)


@on_one_server("django", "Cache")
def test_delete_records_are_invisible(site):
    site.request().delete("key")
    assert (list(site.cache), len(site.cache), site.cache.stats().removes) == ([], 0, 1)


@pytest.mark.parametrize("prefix", ["plain:", "{tagged}:", "open{"])
def test_delete_record_is_in_the_slot_of_its_key_and_expires_soon(cluster, prefix, connect):
    with connect(cluster.url, prefix=prefix, guard_sets=True, unsigned=True) as cache:
        for key in ("key", "{user}:1", "a}b", "é"):
            cache.delete(key)
            [(node, record)] = [
                (one, name) for one in cluster.primaries for name in one.ask("KEYS", f"{prefix}dcc:gone:*")
            ]
            assert node.ask("CLUSTER", "KEYSLOT", record) == node.ask("CLUSTER", "KEYSLOT", prefix + key)
            assert 0 < node.ask("TTL", record) <= 70 < node.ask("TTL", prefix + key)
            node.ask("DEL", record)


def test_set_after_a_miss_loses_to_a_delete_that_is_retried_after_an_outage():
    server = servers.Server()
    with contextlib.closing(Site("django", server.url)) as site:
        slow = site.request()
        assert slow.get("key") is None
        server.kill()
        assert not site.request().delete("key")
        server.start()
        wait_until(lambda: server.ask("KEYS", "*:1:key"))
        wait_until(lambda: site.request().set("key", "new"))
        assert (slow.set("key", "old"), site.request().get("key")) == (False, None)
    server.kill()


def test_set_after_a_miss_loses_to_a_retried_delete_even_if_the_key_was_refilled_first(server):
    options = {"prefix": f"guarded{next(NUMBERS)}:", "guard_sets": True, "decode": "plain", "timeout": TIMEOUT_SECONDS}
    with (
        Proxy(str(server.socket)) as proxy,
        Cache.connect(server.url, **options) as cache,
        Cache.connect(f"redis://127.0.0.1:{proxy.port}", **options) as deleter,
    ):
        assert (cache.get_value("key"), deleter.set("another", 1)) == (None, True)
        proxy.cut()
        with pytest.raises(CacheError):
            in_thread(lambda: deleter.delete("key"))
        # A retry also removes a value that is newer by less than the uncertainty of the clocks.
        time.sleep(0.5)
        assert in_thread(lambda: cache.set("key", "new"))
        proxy.heal()
        wait_until(lambda: deleter.stats().journal["pending"] == 0)
        assert (cache.set("key", "old"), cache.get_value("key")) == (False, None)


def test_tasks_do_not_share_their_misses():
    backend = Backend(f"tasks{next(NUMBERS)}", {})

    async def slow(has_missed, has_deleted):
        assert await backend.aget("key") is None
        has_missed.set()
        await has_deleted.wait()
        return await backend.aset("key", "old")

    async def editor(has_missed, has_deleted):
        await has_missed.wait()
        await backend.adelete("key")
        assert await backend.aget("key") is None
        has_deleted.set()

    async def main():
        await backend.aget("another")
        events = asyncio.Event(), asyncio.Event()
        return await asyncio.gather(slow(*events), editor(*events))

    assert asyncio.run(main()) == [False, None]


def in_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def test_miss_in_an_earlier_django_request_does_not_make_a_set_lose_to_a_delete():
    backend = Backend(f"requests{next(NUMBERS)}", {})
    backend.get("key")
    in_thread(lambda: backend.delete("key"))
    backend.close()
    assert backend.set("key", 1)


def test_flask_view_is_guarded_and_its_misses_end_with_the_request():
    app, roles = flask.Flask(__name__), ["admin"]
    backend = "distributed_consistent_cache.contrib.flask.cache"
    cache = flask_caching.Cache(app, config={"CACHE_TYPE": backend, "CACHE_ARGS": [f"flask{next(NUMBERS)}"]})
    with app.app_context():
        delete = cache.cache.delete

    @app.get("/role")
    @cache.cached(key_prefix="role")
    def role():
        if (seen := roles[0]) == "admin":
            roles[0] = "guest"
            in_thread(lambda: delete("role"))
        return seen

    app.add_url_rule("/get", "get", lambda: str(cache.get("key")))
    app.add_url_rule("/set", "set", lambda: str(cache.set("key", 1)))
    client = app.test_client()
    assert [client.get("/role").text for _ in range(2)] == ["admin", "guest"]
    assert client.get("/get").text == "None"
    in_thread(lambda: delete("key"))
    assert client.get("/set").text == "True"


@on_one_server("django")
def test_saving_a_session_and_cycling_its_key_loses_no_set(site):
    def store(key=None):
        session = SessionStore(key)
        session._cache = site.target
        return session

    session = store()
    session["user"] = "ada"
    session.save()
    old_key = session.session_key
    session.cycle_key()
    assert (store(old_key).get("user"), store(session.session_key).get("user")) == (None, "ada")
    assert site.cache.stats().sets_lost == 0


def admitted(make_backend, limit=20, clients=8):
    """Run the throttle of Django REST framework in lockstep, so that all clients read before any of them writes."""
    barrier = threading.Barrier(clients, timeout=60)

    def client(_):
        backend, count = make_backend(), 0
        for _ in range(2 * limit):
            history = backend.get("throttle", [])
            barrier.wait()
            if len(history) < limit:
                assert backend.set("throttle", [*history, time.time()], 1000) is not False
                count += 1
            barrier.wait()
        return count

    with ThreadPoolExecutor(clients) as pool:
        return sum(pool.map(client, range(clients)))


def test_throttle_under_eight_clients_admits_as_many_as_djangos_redis_backend(server):
    with contextlib.closing(Site("django", server.url)) as site:
        assert admitted(lambda: site.target) == admitted(lambda: RedisCache(f"{server.url}?db=1", {})) == 8 * 20
