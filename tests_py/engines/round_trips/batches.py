"""Calls with any number of keys or tags, as cases of `callers.py`. Each also checks the effect of its call."""

import contextvars
import functools

import pytest

from engines.round_trips.callers import TRIES, done

BATCHES = {}

FEW = 4
MANY = 16


def check_batch(caller, name):
    """A count is compared with its neighbours, because a miss leaves out a replica for as long as that is slow."""
    case = BATCHES[name]
    counts = []
    for _ in range(TRIES):
        # A first use, or a retry, can add round trips to either count of few names.
        before, many, after = (caller.count(case, names) for names in (FEW, MANY, FEW))
        if many <= before == after:
            return
        counts.append((before, many, after))
    raise AssertionError(f"{name}: the round trips for {FEW}, {MANY} and {FEW} names were {counts}")


def batch(case):
    return BATCHES.setdefault(case.__name__, case)


def ones(keys):
    return dict.fromkeys(keys, 1)


def own_tag(key):
    return [key]


def values(cache, keys):
    """The value of each key, or None."""
    found = cache.get_many(keys)
    return {found.get(key, [None])[0] for key in keys}


def elsewhere(call, *args):
    """Makes a call outside the caller's request and transaction."""
    return contextvars.Context().run(call, *args)


def compute_many(cache, keys, factory=ones, **options):
    return done(cache.get_or_compute_many(keys, factory, **{"ttl": 3600} | options))


# Tags


@batch
async def results_with_a_new_tag_each(on, names):
    with on.counting():
        await compute_many(on.cache, names, tags=own_tag)
    assert values(on.other, names) == {1}


@batch
async def results_whose_tags_were_cleared(on, names):
    await compute_many(on.plain, names, dict.fromkeys, tags=own_tag)
    on.plain.clear_tags(names)
    with on.counting():
        await compute_many(on.cache, names, ttl=86_400, tags=own_tag)
    assert values(on.other, names) == {1}


@batch
async def results_whose_tags_are_gone(on, names):
    await compute_many(on.plain, names, dict.fromkeys, tags=own_tag)
    on.plain.remove_many(f"dcc:tag:{name}" for name in names)
    with on.counting():
        await compute_many(on.cache, names, tags=own_tag)
    assert values(on.other, names) == {1}


@batch
async def hits_with_a_tag_each(on, names):
    await compute_many(on.other, names, tags=own_tag)
    with on.counting():
        assert await compute_many(on.cache, names, dict.fromkeys, tags=own_tag) == ones(names)


@batch
async def result_with_new_tags(on, names):
    with on.counting():
        await done(on.cache.get_or_compute(names[0], lambda: 1, ttl=None, tags=names))
    assert values(on.other, names[:1]) == {1}


@batch
async def memoized_result_with_new_tags(on, names):
    def first(key):
        return key[0]

    memoized = on.memoized(first, ttl=3600, tags=lambda key: key)
    await done(memoized((f"other {names[0]}",)))
    with on.counting():
        assert await done(memoized(tuple(names))) == names[0]
    assert memoized.key_for(tuple(names)) in on.other


@batch
async def result_that_adds_tags_after_their_group_was_cleared(on, names):
    def factory():
        on.other.clear_tags(f"{names[0]}:{number}" for number in range(100))
        on.plain.add_tags(*names)

    with on.counting():
        await done(on.cache.get_or_compute(names[0], factory, ttl=3600))
    assert on.other.ttl(f"dcc:tag:{names[-1]}") > 3600


@batch
async def set_with_new_tags(on, names):
    with on.counting():
        assert await done(on.cache.set(names[0], 1, 3600, tags=names))


@batch
async def clear_tags(on, names):
    await compute_many(on.other, names, tags=own_tag)
    with on.counting():
        await done(on.cache.clear_tags(names))
    assert values(on.other, names) == {None}


# Results


@batch
async def result_that_uses_hits_and_misses(on, names):
    await compute_many(on.other, names[::2], tags=own_tag)
    with on.counting():
        page = functools.partial(on.cache.get_or_compute_many, names, ones, ttl=3600, tags=own_tag)
        await done(on.cache.get_or_compute(f"page {names[0]}", page, ttl=3600))
    assert f"page {names[0]}" in on.other


@batch
async def hits_that_may_be_stale(on, names):
    await compute_many(on.other, names, stale=600)
    with on.counting():
        assert await compute_many(on.cache, names, dict.fromkeys, stale=600) == ones(names)


@batch
async def stale_results_whose_factory_fails(on, names):
    await compute_many(on.other, names, ttl=600)
    with on.counting():
        assert await compute_many(on.cache, names, lambda _: 1 / 0, stale=3600, on_error="stale") == ones(names)


@batch
async def stale_results_that_the_factory_leaves_out(on, names):
    await compute_many(on.other, names, ttl=600)
    with on.counting():
        assert await compute_many(on.cache, names, lambda _: {}, stale=3600) == {}
    assert values(on.other, names) == {None}


# Stored values


@batch
async def puts_that_are_too_old(on, names):
    on.other.put_many(ones(names), 5)
    with on.counting():
        assert await done(on.cache.put_many(dict.fromkeys(names, 2), 4)) == names


@batch
async def puts_after_those_of_a_faster_clock(on, names):
    on.other.put_many(dict.fromkeys(names), on.plain.now() + 200_000)
    with on.counting():
        assert await done(on.cache.put_many(ones(names))) == []
    assert values(on.other, names) == {1}


@batch
async def removes_that_are_too_old(on, names):
    on.other.put_many(ones(names), 5)
    with on.counting():
        assert await done(on.cache.remove_many(names, 4)) == 0


@batch
async def django_sets_after_misses_and_other_sets(on, names):
    assert await on.django("get_many", names) == {}
    elsewhere(on.backend.set_many, dict.fromkeys(names, 0))
    with on.counting():
        assert await on.django("set_many", ones(names)) == []
    assert on.backend.get_many(names) == ones(names)


@batch
async def django_sets_after_misses_and_deletes(on, names):
    assert await on.django("get_many", names) == {}
    elsewhere(on.backend.delete_many, names)
    with on.counting():
        assert await on.django("set_many", ones(names)) == names


@batch
async def django_deletes_of_values_with_tags(on, names):
    await compute_many(on.backend.cache, list(map(on.backend.make_key, names)), tags=own_tag)
    with on.counting():
        assert await on.django("delete_many", names) == len(names)


@batch
async def set_in_nested_namespaces(on, names):
    space = on.cache
    for name in names[:6]:
        space = space.namespace(name)
    await done(space.set("key", 0, 60))
    with on.counting():
        assert await done(space.set("key", 1, 3600))


# Transactions


@batch
async def puts_before_a_database_write(on, names):
    transaction = on.begin()
    on.other.put_many(dict.fromkeys(names[::2], 0))
    with on.counting():
        assert await done(on.tracked.put_many(ones(names))) == []
    await on.commit(transaction)
    assert values(on.other, names) == {1}


@batch
async def puts_that_lose_to_deletes_in_a_transaction(on, names):
    transaction = on.begin()
    elsewhere(on.plain_tracked.remove_many, names)
    on.other.put_many(dict.fromkeys(names[::2], 0))
    with on.counting():
        assert await done(on.tracked.put_many(ones(names))) == names
    await on.commit(transaction)
    assert values(on.other, names) == {None}


@batch
async def commit_of_puts_deletes_and_clears_of_tags(on, names):
    results = [f"result {name}" for name in names]
    transaction = on.begin()
    transaction.note_write()
    with on.counting():
        await done(on.tracked.remove_many([*names[::2], *(f"row {name}" for name in names)]))
        await done(on.tracked.put_many(ones(names)))
        await done(on.tracked.clear_tags(results))
        elsewhere(functools.partial(on.other.get_or_compute_many, results, ones, ttl=60, tags=own_tag))
        await on.commit(transaction)
    assert (values(on.other, names), values(on.other, results)) == ({1}, {None})


@batch
async def commit_that_carries_values_over_a_clear(on, names):
    space = on.tracked.namespace(names[0])
    transaction = on.begin()
    await done(space.clear())
    await done(space.put_many(ones(names)))
    transaction.note_write()
    with on.counting():
        await on.commit(transaction)
    assert values(on.other.namespace(names[0]), names) == {1}


@batch
async def nested_batch_that_fails_in_a_transaction(on, names):
    transaction = on.begin()
    page = functools.partial(on.tracked.get_or_compute_many, names, lambda _: 1 / 0, ttl=60)
    with on.counting(), pytest.raises(ZeroDivisionError):
        await done(on.tracked.get_or_compute(f"page {names[0]}", page, ttl=60))
    await on.commit(transaction)
