"""A hot value is not decoded again, and that changes no result."""

import asyncio
import datetime
import decimal
import itertools

import pytest

from distributed_consistent_cache import AsyncCache, ManualClock
from support.helpers import wait_until

PAGE = "".join(f"<p>row {number}</p>" for number in range(800))
READS = 8
_loads = itertools.count()


def next_load():
    return str(next(_loads))


class NewEachTime:
    def __reduce__(self):
        return next_load, ()


def heat(read):
    """Read until the value is hot. On servers, the near cache may take a moment to be trusted."""
    wait_until(lambda: read() is read())
    return read()


@pytest.fixture
def cache(make_cache):
    return make_cache(signing_key=b"k" * 32)


@pytest.mark.parametrize(
    "value",
    [
        PAGE,
        PAGE.encode(),
        (1, "a", (2.5, None), frozenset({b"x"})),
        (decimal.Decimal(1), datetime.datetime.now(datetime.UTC)),
    ],
    ids=["str", "bytes", "tuple", "plain classes"],
)
@pytest.mark.parametrize("options", [{"signing_key": b"k" * 32}, {"compression": None}], ids=["signed", "as it is"])
def test_immutable_value_is_shared_until_it_is_overwritten(make_cache, options, value):
    cache = make_cache(**options)
    cache.put("key", value, 1)
    assert heat(lambda: cache.get("key")[0]) == value
    cache.put("key", PAGE + "new", 2)
    assert cache.get("key") == (PAGE + "new", 2)
    cache.remove("key")
    assert cache.get("key") == (None, -1)


@pytest.mark.parametrize(
    "value", [[PAGE], {"a": 1}, (1, (2, [3])), bytearray(600)], ids=lambda value: type(value).__name__
)
def test_mutable_value_is_shared_only_without_copy(cache, value):
    cache.put("key", value)
    copies = [cache.get("key")[0] for _ in range(READS)]
    shared = heat(lambda: cache.get("key", copy=False)[0])
    copies += [cache.get("key")[0] for _ in range(READS)]
    assert len({id(one) for one in [*copies, shared]}) == 2 * READS + 1
    assert all(one == value for one in [*copies, shared])


def test_pickle_that_calls_a_function_is_run_on_each_read(cache):
    cache.put("key", (NewEachTime(),))
    assert len({cache.get("key")[0] for _ in range(READS)}) == READS


@pytest.mark.parametrize(("of_cache", "of_call"), [(True, None), (True, False), (False, None), (False, True)])
def test_copy_of_a_call_overrides_that_of_the_cache(make_cache, of_cache, of_call):
    cache = make_cache(copy=of_cache)
    space, awaited = cache.namespace("users"), AsyncCache(getattr(cache, "cache", cache))
    function = cache.memoize(lambda _: [1], ttl=60, copy=of_call)
    reads = [
        lambda: function(1),
        lambda: cache.get_or_compute("key", lambda: [1], ttl=60, copy=of_call),
        lambda: cache.get("key", copy=of_call)[0],
        lambda: space.get_or_compute("key", lambda: [1], ttl=60, copy=of_call),
        lambda: space.get("key", copy=of_call)[0],
        lambda: asyncio.run(awaited.get("key", copy=of_call))[0],
        lambda: asyncio.run(awaited.get_or_compute("key", list, ttl=60, copy=of_call)),
        lambda: asyncio.run(awaited.namespace("users").get("key", copy=of_call))[0],
    ]
    copies = of_cache if of_call is None else of_call
    for read in reads:
        values = [read() for _ in range(READS)] if copies else [heat(read)]
        assert values == [[1]] * len({id(value) for value in values})


def test_copy_must_be_a_bool(cache, make_cache):
    for call in (
        lambda: make_cache(copy="maybe"),
        lambda: cache.get("key", copy=0),
        lambda: cache.memoize(copy="maybe"),
        lambda: cache.get_or_compute("key", int, ttl=1, copy="no"),
    ):
        with pytest.raises(TypeError, match="copy must be"):
            call()


def test_hot_result_follows_every_kind_of_invalidation(cache):
    space, versions = cache.namespace("outer").namespace("inner"), itertools.count()

    @space.memoize(ttl=60, tags=["reports"], ignore=["versions"])
    def report(_):
        return f"{next(versions)}{PAGE}"

    changes = [
        lambda: report.invalidate(1),
        report.invalidate_all,
        lambda: report.refresh(1),
        lambda: cache.clear_tag("reports"),
        space.clear,
        cache.namespace("outer").clear,
        cache.clear,
    ]
    for version, change in enumerate(changes):
        assert heat(lambda: report(1)) == f"{version}{PAGE}"
        change()
    assert report(1) == f"{len(changes)}{PAGE}"


def test_hot_namespace_get_follows_writes_and_clears(cache):
    users, others = cache.namespace("users"), cache.namespace("others")
    for space in (users, others):
        space.put("key", space.name * 9)
    for space in (users, others):
        assert heat(lambda space=space: space.get("key")[0]) == space.name * 9
    users.put("key", "changed")
    assert users.get("key")[0] == "changed"
    cache.namespace("users").clear()
    assert (users.get("key", "gone"), others.get("key")[0]) == (("gone", -1), "others" * 9)


def test_hot_result_goes_stale_and_expires(make_cache):
    clock, versions = ManualClock(), itertools.count()
    cache = make_cache(clock=clock)
    expiring = cache.memoize(lambda: f"{next(versions)}{PAGE}", ignore=["versions"], ttl=600)
    stale = cache.memoize(lambda _: f"{next(versions)}{PAGE}", ignore=["versions"], ttl=600, stale=600)
    reads = [expiring, lambda: stale(1)]
    for read in reads:
        heat(read)
    clock.advance(599)
    assert [read()[0] for read in reads] == ["0", "1"]
    clock.advance(2)
    assert [read()[0] for read in reads] == ["2", "3"]
