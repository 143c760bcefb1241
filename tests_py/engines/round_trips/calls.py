"""The calls in the manual's table of round trips, as cases of `callers.py`, by the text of their rows."""

from engines.round_trips.callers import done
from support import manual

CALLS = {}


def documented(kind):
    """The round trips of each row on a kind of cache."""
    section = manual.page("performance").partition("## Round trips\n")[2].partition("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    return {name: int(fleet if kind == "fleet" else single) for name, single, fleet in rows[1:]}


def check_call(caller, name):
    expected = documented(caller.kind)[name]
    found = caller.round_trips(CALLS[name], enough=expected)
    assert found == expected, f"{name}: {found} round trips, and {expected} in the manual"


def row(name):
    return lambda case: CALLS.setdefault(name, case)


def single_call(name, method, *args, before=None, is_django=False):
    """Adds the row of a method that takes a key. before: the method that gives the key the value 1."""

    @row(name)
    async def case(on, names):
        if before:
            getattr(on.backend if is_django else on.plain, before)(names[0], 1)
        with on.counting():
            await done(on.django(method, *names, *args) if is_django else getattr(on.cache, method)(*names, *args))


single_call("`get`", "get", before="set")
single_call("`get` of a missing key", "get")
single_call("`set`", "set", 1)


@row("`set` with tags")
async def tagged_set(on, names):
    # The first calls create the generation keys, and bring them into the near cache.
    for suffix in "abc":
        await done(on.cache.set(names[0] + suffix, 1, 600, tags=["a", "b"]))
    with on.counting():
        assert await done(on.cache.set(names[0], 1, 600, tags=["a", "b"]))
    assert on.other.get_value(names[0]) == 1


@row("the first `set` in a namespace")
async def first_set_in_a_namespace(on, names):
    with on.counting():
        assert await done(on.cache.namespace(names[0]).set("key", 1, 600))
    assert on.other.ttl(f"dcc:namespace:{names[0]}") > 600


single_call("`delete`", "delete", before="set")
single_call("Django's `delete`", "delete", before="set", is_django=True)
single_call("`touch`", "touch", 60, before="set")
single_call("Django's `touch`", "touch", 60, before="set", is_django=True)
single_call("`incr`", "incr", before="incr")
single_call("`incr` of a new counter", "incr")
single_call("`add`", "add", 1)
single_call("Django's `add`", "add", 1, is_django=True)
single_call("`add` of a present key", "add", 2, before="set")


@row("a lock and its release")
async def lock(on, names):
    lock = on.cache.lock(names[0], ttl=60)
    with on.counting():
        assert await done(lock.acquire())
        await done(lock.release())


@row("a memoized miss")
async def memoized_miss(on, names):
    def length(key):
        return len(key)

    memoized = on.memoized(length, ttl=60)
    # The first calls create the function's generation key, and bring it into the near cache.
    for suffix in "abc":
        await done(memoized(names[0] + suffix))
    with on.counting():
        assert await done(memoized(names[0])) == len(names[0])


single_call("a miss of Django's `get_or_set`", "get_or_set", int, is_django=True)


@row("a miss with new tags")
async def miss_with_new_tags(on, names):
    tags = [f"{names[0]}:{number}" for number in range(3)]
    with on.counting():
        await done(on.cache.get_or_compute(names[0], int, ttl=3600, tags=tags))
    assert on.other.get_value(names[0]) == 0


@row("100 misses in a batch, with a new tag each")
async def batch_with_new_tags(on, names):
    keys = [f"{names[0]}:{number}" for number in range(100)]
    with on.counting():
        await done(on.cache.get_or_compute_many(keys, dict.fromkeys, ttl=3600, tags=lambda key: [key]))
    assert len(on.other.get_many(keys)) == 100
