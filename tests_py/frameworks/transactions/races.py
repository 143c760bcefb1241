"""The three races between a transaction and a cache. `pause` is where another thread gets its turn."""

import itertools

from .databases import READ, WRITE

INVALIDATIONS = ("invalidate", "invalidate_all", "clear_tag", "clear_tags", "namespace")
_versions = itertools.count()


def memoized_read(cache, how="invalidate"):
    """Return a new memoized function of a transaction, and a function that invalidates its result."""
    name = f"counter {next(_versions)}"
    owner = cache.namespace(name) if how == "namespace" else cache

    @owner.memoize(ttl=600, tags=[name], version=name, ignore=["current"])
    def read(current):
        return current.run(READ)

    return read, {
        "invalidate": lambda: read.invalidate(None),
        "invalidate_all": read.invalidate_all,
        "clear_tag": lambda: cache.clear_tag(name),
        "clear_tags": lambda: cache.clear_tags(["another", name]),
        "namespace": owner.clear,
    }[how]


def invalidation_before_commit(db, read, invalidate, pause):
    """Another caller refills from the old row between the invalidation and the commit."""
    with db.transaction() as current:
        current.run(WRITE)
        invalidate()
        pause(lambda: db.call(read))


def read_from_old_snapshot(db, read, invalidate, pause):
    """A result is computed after the invalidation, but from a snapshot before the write."""

    def write():
        db.call(lambda other: other.run(WRITE))
        invalidate()

    with db.transaction() as current:
        current.run(READ)
        pause(write)
        read(current)


def read_of_rolled_back_write(db, read, invalidate, pause):
    """A result is computed from a write that is never committed."""
    with db.rolled_back() as current:
        current.run(WRITE)
        read(current)
        pause(lambda: db.call(read))


RACES = (invalidation_before_commit, read_from_old_snapshot, read_of_rolled_back_write)
