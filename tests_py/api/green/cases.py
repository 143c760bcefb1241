"""Programs that run under gevent or eventlet: `python cases.py LIBRARY WHEN CASE URL`.

WHEN says whether monkey-patching comes "before" or "after" the cache is made, or "never".
"""

import contextlib
import importlib
import os
import signal
import socket
import sys
import time
from pathlib import Path

LIBRARY, WHEN, CASE, URL = sys.argv[1:]


def patch():
    if LIBRARY == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    else:
        importlib.import_module("eventlet").monkey_patch()


def together(*calls):
    """Run each call in a greenlet, and return their results."""
    greenlets = [green.spawn(call) for call in calls]
    return [one.get() if LIBRARY == "gevent" else one.wait() for one in greenlets]


def wait_until(condition):
    until = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < until, "timed out"
        green.sleep(0.01)


def calls_yield(cache):
    """Every kind of call lets another greenlet run while it waits."""
    memoized = cache.memoize(ttl=60, tags=["tag"])(abs)
    calls = {
        "put": (lambda: cache.put("key", 1), True),
        "large put": (lambda: cache.put("large", os.urandom(300_000)), True),
        "get": (lambda: cache.get("key")[0], 1),
        "contains": (lambda: "other" in cache, False),
        "ttl": (lambda: cache.ttl("another"), -1),
        "touch": (lambda: cache.touch("key", 60), True),
        "incr": (lambda: cache.incr("key"), 2),
        "add": (lambda: cache.add("key", 5), False),
        "replace": (lambda: cache.replace("key", 7), True),
        "pop": (lambda: cache.pop("key")[0], 7),
        "put_many": (lambda: cache.put_many({"a": 1, "b": 2}), []),
        "get_many": (lambda: sorted(cache.get_many(["a", "b"])), ["a", "b"]),
        "len": (lambda: len(cache), 3),
        "iteration": (lambda: sorted(cache), ["a", "b", "large"]),
        "remove": (lambda: cache.remove("a"), True),
        "remove_many": (lambda: cache.remove_many(["a", "b"]), 1),
        "get_or_compute": (lambda: cache.get_or_compute("c", list, ttl=60), []),
        "memoize": (lambda: memoized(-3), 3),
        "namespace": (lambda: cache.namespace("users").put("ada", 1), True),
        "clear": (cache.clear, None),
    }
    for name, (call, expected) in calls.items():
        order = []
        results = together(
            lambda call=call, order=order: (call(), order.append("call")), lambda order=order: order.append("other")
        )
        assert (results[0][0], order) == (expected, ["other", "call"]), (name, results, order)


def requests_overlap(cache):
    """The test's proxy holds back every request until it has seen all 100."""
    cache.put_many({f"held:{number}": number for number in range(100)})
    assert together(*(lambda number=number: cache.get(f"held:{number}")[0] for number in range(100))) == [*range(100)]


def retry_yields(cache):
    """The test's proxy holds back the retry of the put until another greenlet has sent a request."""
    with package.Cache.connect(URL, **options) as ahead:
        ahead.put("skewed", "from a fast clock", cache.now() + 4_900_000)
    rejected = []
    green.spawn(lambda: rejected.append(cache.put_many({"skewed": "sent twice"})))
    wait_until(lambda: cache.put("meanwhile", 1) and rejected)
    assert (rejected, cache.get("skewed")[0]) == ([[]], "sent twice")


def one_computes(cache):
    computed = []

    @cache.memoize(ttl=60)
    def slow(number):
        computed.append(number)
        wait_until(lambda: cache.stats().compute_waits >= 98)
        return cache.incr("runs")

    assert set(together(*(lambda number=number: slow(number % 2) for number in range(100)))) == {1, 2}
    assert sorted(computed) == [0, 1]
    assert sorted(together(*[lambda: cache.incr("count")] * 100)) == [*range(1, 101)]


def nested_results(cache):
    """Each greenlet's page depends on its own price only, although their computations interleave."""

    @cache.memoize(ttl=60)
    def price(product):
        green.sleep(0.01)
        return product

    @cache.memoize(ttl=60)
    def page(product):
        return price(product)

    assert together(*(lambda product=product: page(product) for product in range(10))) == [*range(10)]
    price.invalidate(3)
    assert [product for product in range(10) if page.key_for(product) not in cache] == [3]


def hung_computation_is_taken_over(cache):
    wait_limits = importlib.import_module("distributed_consistent_cache._compute.wait_limits")
    before, wait_limits._TAKEOVER_SECONDS, results = wait_limits._TAKEOVER_SECONDS, 0.1, []

    def waiter():
        results.append(cache.get_or_compute("hung", lambda: "new", ttl=60))

    def hang():
        for _ in range(10):
            green.spawn(waiter)
        wait_until(lambda: len(results) == 10)

    cache.get_or_compute("hung", hang, ttl=60)
    wait_limits._TAKEOVER_SECONDS = before
    assert results == ["new"] * 10


def soft_timeout(cache):
    may_end = []

    def load():
        while not may_end:
            time.sleep(0.01)
        return "new"

    cache.put("soft", "old", ttl=300)
    calls = [lambda: cache.get_or_compute("soft", load, ttl=60, stale=600, soft_timeout=0.01)] * 10
    assert together(*calls) == ["old"] * 10
    may_end.append(True)
    wait_until(lambda: cache.get_value("soft") == "new")

    with cache.bypass():
        assert cache.get_or_compute("soft", int, ttl=60) == 0
        assert together(lambda: cache.get_or_compute("soft", int, ttl=60)) == ["new"]


def killed_write_completes(cache):
    writer = green.spawn(cache.put, "killed", 1)
    green.sleep(0)
    writer.kill()
    wait_until(lambda: writer.dead)
    assert cache.get("killed")[0] == 1


def connecting_yields(cache):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}"
        connector = green.spawn(package.Cache.connect, url, connect_timeout=60, **options)
        green.sleep(0)
        assert not connector.dead
        connector.kill()
        wait_until(lambda: connector.dead)
    cache.put("shared", 1)
    with together(lambda: package.Cache.connect(URL.split(), **options))[0] as other:
        assert other.get("shared")[0] == 1


def fork(cache):
    together(lambda: cache.put("parent", 1))
    if (child := os.fork()) == 0:
        os._exit(0 if together(lambda: cache.incr("parent"), lambda: cache.add("child", 1)) == [2, True] else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert cache.get("child")[0] == 1


def locks(cache):
    """Waiters are served in order, and a timeout in any step leaves the lock free."""
    shared, order = cache.lock("job", 600), []

    def take_turn(number):
        with shared:
            order.append(number)

    with shared:
        assert together(lambda: (shared.acquire(blocking=False), shared.owned())) == [(False, False)]
        for number in range(20):
            green.spawn(take_turn, number)
        green.sleep(0.01)
    wait_until(lambda: len(order) == 20)
    assert order == [*range(20)]

    for step in range(40):
        with contextlib.suppress(TimeoutError), green.Timeout(step * 0.00002, TimeoutError):
            take_turn(step)
        assert shared.acquire(timeout=60)
        shared.release()


def events(cache):
    heard = []
    cache.on_event(heard.append)
    cache.sync()
    wait_until(lambda: "sync_finished" in [event.kind for event in heard])


def everything(cache):
    computing = one_computes, nested_results, hung_computation_is_taken_over, soft_timeout
    for case in (calls_yield, *computing, killed_write_completes, connecting_yields, fork, locks, events):
        cache.clear()
        case(cache)


def local(cache):
    """The background thread restarts the supervisor and its server."""
    from distributed_consistent_cache import CacheError, _local

    def is_served():
        try:
            return cache.put("key", 1)
        except CacheError:
            return False

    wait_until(is_served)
    marker = str(_local.folder_of("green")).encode()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if marker in (process / "cmdline").read_bytes() or bytes((process / "cwd").readlink()) == marker:
                os.kill(int(process.name), signal.SIGKILL)
        except OSError:
            continue
    wait_until(lambda: not is_served())
    wait_until(is_served)


if WHEN == "before":
    patch()
package = importlib.import_module("distributed_consistent_cache")
options = {"timeout": 30, "signing_key": "a key for these tests"}
opened = package.Cache.local("green", **options) if CASE == "local" else package.Cache.connect(URL.split(), **options)
if WHEN == "after":
    patch()
green = importlib.import_module(LIBRARY)
with opened:
    globals()[CASE](opened)
