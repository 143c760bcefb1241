"""The Django backend has the methods of django-redis, and passes its tests for them."""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import django
import pytest
from django.conf import settings

from distributed_consistent_cache import CacheError, ManualClock
from distributed_consistent_cache.contrib.django import Cache
from distributed_consistent_cache.contrib.django._patterns import compile_pattern
from distributed_consistent_cache.contrib.django.lock import LockError, LockNotOwnedError
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.sources import PLACES, passed, released


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture
def connect():
    """Creates backends that share a prefix on a server. Different options give different clients."""
    prefix, caches = f"{uuid.uuid4().hex}:", []

    def connect(location=None, **options):
        options = {"prefix": prefix, "timeout": TIMEOUT_SECONDS, **options}
        caches.append(Cache(location or servers.three()[0].url, {"OPTIONS": options}))
        return caches[-1]

    yield connect
    for cache in caches:
        cache.cache.close()


@pytest.fixture(params=["process", "server"])
def location(request):
    return uuid.uuid4().hex if request.param == "process" else servers.three()[0].url


@pytest.mark.slow
@outside.needs("django_redis")
@PLACES
def test_the_tests_of_django_redis_pass(place):
    theirs = released("django_redis")
    files = [theirs / "tests" / f"test_{name}.py" for name in ("backend", "cache_options", "session")]
    ran, _ = passed(
        place, [theirs], "-c", os.devnull, "--rootdir", theirs, "-p", "frameworks.django.django_redis_cases", *files
    )
    assert ran >= 90


def test_patterns_match_what_the_server_matches():
    keys = ["a", "b", "ab", "a*", "a?", "a[", "a]", "a-", "a^", "a!", "a\\", "a.b", "a\nb", "abab", "A"]
    patterns = r"* a* *b a? ?? a\* a\? a\[ a\\ a[ab] a[^b] a[!b] [a-b] [b-a] a[\]] a[*?] a[] a[b a.b *a*b* a\ [\a]"
    server = servers.Server()
    for key in keys:
        server.ask("SET", key, 1)
    for pattern in patterns.split():
        expected = {key.decode() for key in server.ask("KEYS", pattern)}
        assert set(filter(compile_pattern(pattern).fullmatch, keys)) == expected, pattern
    server.kill()
    assert not compile_pattern("*a" * 50 + "*b").fullmatch("a" * 200)


@pytest.mark.parametrize(
    "params",
    [
        {"KEY_PREFIX": "shop:[eu]"},
        {"KEY_FUNCTION": lambda key, prefix, version: f"{version}#{key}#end"},
        {
            "KEY_FUNCTION": lambda key, prefix, version: f"{version}{key.upper()}",
            "REVERSE_KEY_FUNCTION": lambda key: key[1:].lower(),
        },
    ],
)
def test_keys_are_returned_as_the_caller_wrote_them(params):
    cache = Cache(uuid.uuid4().hex, params)
    many = {f"user:{number}": number for number in range(1200)}
    cache.set_many({**many, "menu": 1})
    cache.set("user:other", 1, version=2)
    assert sorted(cache.keys("user:*")) == sorted(many)
    assert cache.delete_pattern("user:*") == len(many)
    assert (cache.keys("*"), cache.keys("*", version=2)) == (["menu"], ["user:other"])


def test_set_with_xx_only_replaces(connect, location):
    cache = connect(location)
    assert (cache.set("key", 1, xx=True), cache.get("key")) == (False, None)
    assert (cache.set("key", 2), cache.set("key", 3, xx=True), cache.get("key")) == (True, True, 3)


def test_incr_keeps_the_ttl_and_does_not_create_a_key(connect, location):
    clock = ManualClock()
    cache = connect(location, clock=clock)
    cache.set("count", 0, 60)
    clock.advance(20)
    assert (cache.incr("count"), asyncio.run(cache.aincr("count")), cache.ttl("count")) == (1, 2, 40)
    assert (cache.incr_version("count"), cache.ttl("count", version=2)) == (2, 40)
    clock.advance(41)
    for version in (1, 2):
        with pytest.raises(ValueError, match="not found"):
            cache.incr("count", version=version)
        assert cache.keys("*", version=version) == []


def test_concurrent_increments_are_all_counted(connect):
    one, other = connect(), connect(near=None)
    one.set("count", 0, 600)

    async def tasks():
        return await asyncio.gather(*(one.aincr("count") for _ in range(100)))

    with ThreadPoolExecutor(4) as pool:
        threads = pool.map(lambda cache: cache.incr("count"), [one, other] * 50)
        assert sorted([*asyncio.run(tasks()), *threads]) == list(range(1, 201))
    assert 0 < other.ttl("count") <= 660


def test_incr_and_locks_do_not_trust_a_stale_near_cache(connect):
    server = servers.Server()
    server.ask("ACL", "SETUSER", "default", "-client|tracking")
    cache, other = connect(server.url, staleness=600), connect(server.url, near=None)
    other.set("old", 0, None)
    lock = cache.lock("lock")
    assert lock.acquire()
    assert (cache.get("new"), cache.get("old"), cache.has_key("lock")) == (None, 0, True)
    other.set_many({"new": 10, "old": 20}, 60)
    other.delete("lock")
    assert (cache.incr("new"), cache.incr("old"), lock.owned()) == (11, 21, False)
    assert 0 < other.ttl("old") <= 66
    server.kill()


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


def incr_error(cache):
    with pytest.raises(ValueError, match="not found") as raised:
        cache.incr("key")
    return str(raised.value)


CALLS = {
    "get": (lambda cache: cache.get("key", "default"), "default"),
    "aget": (lambda cache: asyncio.run(cache.aget("key")), None),
    "get_many": (lambda cache: cache.get_many(["key"]), {}),
    "has_key": (lambda cache: "key" in cache, False),
    "add": (lambda cache: (cache.add("key", 2), cache.get("key")), (True, 2)),
    "aadd": (lambda cache: (asyncio.run(cache.aadd("key", 2)), cache.get("key")), (True, 2)),
    "nx": (lambda cache: cache.set("key", 2, nx=True), True),
    "xx": (lambda cache: cache.set("key", 2, xx=True), False),
    "get_or_set": (lambda cache: (cache.get_or_set("key", 2), cache.get("key")), (2, 2)),
    # As on Redis, `touch` and the deletes do not read the value.
    "touch": (lambda cache: (cache.touch("key"), cache.expire("key", 5)), (True, True)),
    "persist": (lambda cache: cache.persist("key"), False),
    "ttl": (lambda cache: cache.ttl("key"), 0),
    "keys": (lambda cache: cache.keys("*"), []),
    "incr": (incr_error, "Key 'key' not found"),
    "incr from 0": (lambda cache: cache.incr("key", ignore_key_check=True), 1),
    "delete": (lambda cache: (cache.delete("key"), len(cache.cache)), (True, 0)),
    "delete_pattern": (lambda cache: (cache.delete_pattern("*"), len(cache.cache)), (1, 0)),
}


@pytest.mark.parametrize("flaw", ["signature", "pickle"])
def test_an_unreadable_value_is_absent_for_every_method(connect, flaw):
    cache = connect(signing_key=b"the key of this site")
    writer = connect(signing_key=b"the key of another site") if flaw == "signature" else cache
    for name, (call, expected) in CALLS.items():
        assert writer.set("key", 1 if flaw == "signature" else Unloadable())
        # The writer's invalidation may not have arrived yet.
        cache.cache.get_many([cache.make_key("key")], on_error="skip", read_quorum="one")
        assert call(cache) == expected, name


QUERYSETS = """
import asyncio, django
from django.conf import settings
settings.configure(
    CACHES={"default": {"BACKEND": "distributed_consistent_cache.contrib.django.Cache"}},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
    INSTALLED_APPS=["django.contrib.contenttypes"],
)
django.setup()
from django.contrib.contenttypes.models import ContentType
from django.core.cache import cache
from django.db import connection
with connection.schema_editor() as editor:
    editor.create_model(ContentType)
row, rows = ContentType.objects.create(model="row"), ContentType.objects.all

async def main():
    for key, default in {"queryset": rows(), "callable": rows}.items():
        assert list(await cache.aget_or_set(key, default)) == list(await cache.aget(key)) == [row]
    await cache.aget_or_set("nested", lambda: {"rows": rows()})
    assert list((await cache.aget("nested"))["rows"]) == [row]
    assert await cache.aadd("added", rows()) and list(await cache.aget("added")) == [row]

asyncio.run(main())
"""


def test_async_methods_store_querysets(tmp_path):
    subprocess.run([sys.executable, "-c", QUERYSETS], cwd=tmp_path, timeout=100, check=True)


@pytest.mark.parametrize("count", [1, 3], ids=["server", "fleet"])
def test_a_lock_has_one_holder_at_a_time(connect, count):
    urls = [server.url for server in servers.three()[:count]]
    caches, holders, counts = [connect(urls), connect(urls, near=None)], [], []

    def work(cache):
        with cache.lock("lock", sleep=0.001):
            holders.append(threading.get_ident())
            cache.get("round-trip", version=uuid.uuid4().int)
            counts.append(len(holders))
            holders.pop()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, caches * 100))
    assert counts == [1] * 200


def test_an_expired_lock_cannot_release_or_extend_its_successor(connect, location):
    clock = ManualClock()
    cache = connect(location, clock=clock)
    first, second = cache.lock("lock", timeout=10), cache.lock("lock", timeout=10, blocking_timeout=0.01, sleep=0.001)
    assert first.acquire(token=b"\xff")
    assert (first.extend(5), cache.ttl("lock"), first.reacquire(), cache.ttl("lock")) == (True, 15, True, 10)
    with pytest.raises(LockError, match="not acquired"), second:
        pytest.fail("the lock is held")
    # A server expires it by its own clock.
    first.extend(0.001, replace_ttl=True)
    clock.advance(1)
    assert not first.locked()
    assert (second.acquire(blocking_timeout=60), first.owned(), second.owned()) == (True, False, True)
    for call in (first.reacquire, first.release):
        with pytest.raises(LockNotOwnedError):
            call()
    with pytest.raises(LockError, match="not acquired"):
        first.release()
    second.release()
    assert not second.locked()


def test_a_lock_does_not_expire_by_default_and_belongs_to_its_thread(connect):
    cache = connect(default_ttl=5)
    with cache.lock("lock") as lock, ThreadPoolExecutor(1) as pool:
        assert cache.ttl("lock") is None
        assert isinstance(pool.submit(lock.release).exception(), LockError)
        with pytest.raises(LockError, match="no timeout"):
            lock.extend(1)


def test_lock_has_every_public_method_of_redis_py(connect):
    theirs = pytest.importorskip("redis.lock").Lock
    methods = [name for name, member in vars(theirs).items() if inspect.isfunction(member) and name[0] != "_"]
    lock = connect().lock("lock")

    for name in methods:
        expected = list(inspect.signature(getattr(theirs, name)).parameters)[1:]
        assert list(inspect.signature(getattr(lock, name)).parameters) == expected, name
    assert "do_release" in methods


def test_lock_is_extended_and_released_with_the_token_of_another_object(connect, location):
    cache = connect(location, clock=ManualClock())
    first = cache.lock("lock", timeout=100)
    second = cache.lock("lock", timeout=200)
    assert (first.do_acquire("token"), second.do_acquire("other")) == (True, False)

    second.local.token = b"token"
    assert (second.do_extend(50, False), cache.ttl("lock")) == (True, 150)
    assert (second.do_reacquire(), cache.ttl("lock")) == (True, 200)

    with pytest.raises(LockNotOwnedError):
        second.do_release("other")
    second.do_release("token")
    assert not first.locked()


def test_block_that_outlasts_its_lock_raises_unless_told_not_to(connect, caplog):
    cache = connect()
    with pytest.raises(LockNotOwnedError), cache.lock("lock"):
        cache.delete("lock")

    with cache.lock("lock", raise_on_release_error=False):
        cache.delete("lock")
    assert "cannot release" in caplog.text


@pytest.mark.parametrize("place", ["process", "server", "fleet"])
@pytest.mark.parametrize("was_deleted", [False, True])
def test_delete_pattern_stops_a_running_computation(connect, place, was_deleted):
    urls = [server.url for server in servers.three()]
    cache = connect({"process": uuid.uuid4().hex, "server": urls[0], "fleet": urls}[place])
    if was_deleted:
        cache.set("user:1", "older")
        cache.delete("user:1")

    def compute():
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(cache.delete_pattern, "user:*").result() == 0
        return "old"

    assert [cache.get_or_set(key, compute) for key in ("user:1", "other")] == ["old", "old"]
    assert cache.get_many(["user:1", "other"]) == {"other": "old"}


def test_delete_pattern_does_not_renew_tombstones(connect, start_server):
    server = start_server()
    cache = connect(server.url)
    cache.set("user:1", 1)
    assert cache.delete_pattern("user:*") == 1
    name = next(name for name in server.ask("KEYS", "*:1:user:1") if name.count(b":") == 4)
    server.ask("PERSIST", name)

    assert cache.delete_pattern("user:*") == 0
    assert server.ask("TTL", name) == -1


def test_a_lock_is_not_taken_from_a_worker_with_another_signing_key(connect):
    with connect(signing_key=b"the next key of the site").lock("lock"):
        assert not connect(signing_key=b"the last key of the site").lock("lock").acquire(blocking=False)


@outside.needs("django_redis")
def test_lock_gives_the_results_and_errors_of_django_redis(start_server, connect):
    theirs = pytest.importorskip("django_redis.cache").RedisCache(start_server().url, {})

    def outcome(call, *args, **kwargs):
        try:
            return call(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - compared
            return type(error), getattr(error, "lock_name", None)

    def outcomes(cache):
        for number, token in enumerate([42, 1.5, "é", bytearray(b"a"), True, [1]]):
            lock = cache.lock(f"token:{number}")
            yield outcome(lock.acquire, token=token), lock.local.token, lock.owned()
        yield outcome(cache.lock("token:0").do_release, "42")

        for timeout in (None, 0, 600):
            lock = cache.lock(f"timeout:{timeout}", None, timeout, 0.1, False, None, None, False)
            yield outcome(lock.release), outcome(lock.extend, 1), lock.acquire(), outcome(lock.__enter__)
            yield outcome(lock.extend, 1), outcome(lock.do_extend, 600, True), outcome(lock.reacquire)
            cache.delete(f"timeout:{timeout}")
            yield outcome(lock.reacquire), outcome(lock.release)

    assert list(outcomes(connect())) == list(outcomes(theirs))
    theirs.client.get_client().connection_pool.disconnect()


def test_lock_errors_are_those_of_redis_py():
    from redis import exceptions

    assert (LockError, LockNotOwnedError) == (exceptions.LockError, exceptions.LockNotOwnedError)


def test_a_lock_raises_while_its_server_is_down(connect):
    server = servers.Server()
    cache = connect(server.url)
    held = cache.lock("held")
    assert held.acquire()
    server.kill()
    for call in (cache.lock("other").acquire, held.owned, held.locked, held.release):
        with pytest.raises(CacheError):
            call()
    assert held.local.token is not None
    assert (cache.keys("*"), cache.delete_pattern("*"), cache.ttl("held")) == ([], 0, 0)


@pytest.mark.parametrize("replicas", [None, 1])
def test_a_lock_works_on_a_fleet(connect, replicas):
    one, other = (connect([server.url for server in servers.three()], replicas=replicas) for _ in range(2))
    with one.lock("lock", timeout=100) as lock:
        assert not other.lock("lock").acquire(blocking=False)
        assert (lock.extend(100), other.ttl("lock") > 150, lock.owned()) == (True, True, True)
    assert other.lock("lock").acquire(blocking=False)


def test_thread_whose_attempt_has_failed_does_not_own_a_shared_lock(connect, location):
    lock = connect(location).lock("lock", thread_local=False)
    with lock, ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.owned).result()
        assert not pool.submit(lock.acquire, blocking=False).result()
        assert not pool.submit(lock.owned).result()
        assert isinstance(pool.submit(lock.release).exception(), LockError)


def test_lock_is_released_by_its_token_with_a_serializer_that_gives_other_bytes_each_time(connect):
    salted = SimpleNamespace(dumps=lambda text: os.urandom(8) + text.encode(), loads=lambda data: data[8:].decode())
    cache = connect(serializer=salted)
    assert cache.lock("lock").acquire(token="mine")

    cache.lock("lock").do_release("mine")
    assert not cache.lock("lock").locked()
