"""Django's `RedisCache`, changed by exactly the differences that docs/reference/backends.md lists.

Used by `differential.py`.

Each difference is applied in one place, and counted under its name in the manual.
"""

import collections
import dataclasses
import itertools

RESULTS = "Return values"
DEFERRED = "Deferred set"
LOST = "Set after a delete"
REPEATED = "Repeated delete"
UNSHARED = "Computed result"

_ABSENT = object()


@dataclasses.dataclass
class Transaction:
    began: int
    has_written: bool = False
    deferred: set = dataclasses.field(default_factory=set)
    deleted: set = dataclasses.field(default_factory=set)
    locks: set = dataclasses.field(default_factory=set)
    visible: set = dataclasses.field(default_factory=set)


class Reference:
    """Takes the calls of several contexts, which are numbered from 0."""

    def __init__(self, redis_cache, redis):
        """redis: a client of the same database, to read TTLs."""
        self.cache, self.redis, self.differences = redis_cache, redis, collections.Counter()
        self.open, self.ticks = {}, itertools.count()
        # For each key, when each context last deleted it. None stands for all keys.
        self.deletes = collections.defaultdict(dict)
        # The keys that `add` has stored since their last delete.
        self.locks = set()
        # The keys whose values rejected sets have deleted.
        self.dropped = []
        self.on_repeated_delete = lambda context, key: None

    def ttl(self, key, version=None):
        seconds = self.redis.ttl(self.cache.make_key(key, version))
        return None if seconds == -1 else max(0, seconds)

    def reject(self, key, value):
        """Delete a key's value, unless it equals that of a rejected set."""
        if self.cache.get(key, value) != value:
            self.cache.delete(key)
            self.dropped.append(key)

    # ---- transactions

    def begin(self, context):
        self.open[context] = Transaction(next(self.ticks))

    def write(self, context):
        self.open[context].has_written = True

    def end(self, context, is_committed):
        transaction, private = self.open.pop(context), self._private(context)
        for key in transaction.deleted if is_committed and transaction.has_written else ():
            self.differences[REPEATED] += self.cache.delete(key) and key not in transaction.deferred
            self._note_deleted(context, key)
            self.on_repeated_delete(context, key)
        for key in transaction.deferred:
            if is_committed:
                self.cache.set(key, self.cache.get(key, version=private), self.ttl(key, private))
            self.cache.delete(key, private)

    def _private(self, context):
        """Return the version under which a context keeps its deferred values."""
        return 100 + context

    def _version(self, context, key):
        """Return the version under which a context reads a key."""
        transaction = self.open.get(context)
        if transaction is None or not transaction.has_written:
            return None
        is_hidden = key in transaction.deferred or key in transaction.deleted - transaction.visible
        return self._private(context) if is_hidden else None

    def _swap_version(self, context, key):
        """Return the version on which `add` and `incr` act."""
        if self._version(context, key) and key not in self.open[context].deferred:
            self.open[context].visible.add(key)
        return self._version(context, key)

    def _note_stored(self, context, key):
        if context in self.open:
            self.open[context].deleted.discard(key)

    def _note_deleted(self, context, key):
        self.deletes[key][context] = next(self.ticks)
        self.locks.discard(key)

    def _last_delete(self, key, contexts):
        times = itertools.chain(self.deletes[key].items(), self.deletes[None].items())
        return max((tick for context, tick in times if contexts(context)), default=-1)

    def deletes_after(self, context, key):
        """Return the time after which another context's delete rejects a set in this one's transaction."""
        return max(self.open[context].began, self._last_delete(key, lambda other: other == context))

    # ---- Django's methods

    def get(self, context, key, default=None):
        return self.cache.get(key, default, self._version(context, key))

    def has_key(self, context, key):
        return self.cache.has_key(key, self._version(context, key))

    def get_many(self, context, keys):
        return {key: value for key in keys if (value := self.get(context, key, _ABSENT)) is not _ABSENT}

    def set(self, context, key, value, timeout):
        self.differences[RESULTS] += 1
        transaction = self.open.get(context)
        if timeout == 0:
            return self.delete(context, key)
        if transaction and transaction.has_written:
            self.differences[DEFERRED] += 1
            transaction.deferred.add(key)
            self.cache.set(key, value, timeout, self._private(context))
            return True
        if transaction and self._last_delete(key, lambda other: other != context) > self.deletes_after(context, key):
            self.differences[LOST] += 1
            self.reject(key, value)
            return False
        self.cache.set(key, value, timeout)
        self._note_stored(context, key)
        return True

    def set_many(self, context, values, timeout):
        return [key for key, value in values.items() if not self.set(context, key, value, timeout) and timeout != 0]

    def add(self, context, key, value, timeout):
        if timeout == 0:
            return self.cache.add(key, value, 0, self._version(context, key))
        if is_added := self.cache.add(key, value, timeout, self._swap_version(context, key)):
            self._note_stored(context, key)
            self.locks.add(key)
            if context in self.open:
                self.open[context].locks.add(key)
        return is_added

    def get_or_set(self, context, key, default, timeout):
        transaction = self.open.get(context)
        if not callable(default):
            if not self.has_key(context, key):
                self.add(context, key, default, timeout)
            return self.get(context, key, default)
        if transaction and timeout != 0 and key not in transaction.deferred:
            is_outdated = not self.has_key(context, key) and self._last_delete(key, lambda _: True) > transaction.began
            if transaction.has_written or is_outdated:
                self.differences[UNSHARED] += 1
                return default()
        return self.cache.get_or_set(key, default, timeout, self._version(context, key))

    def incr(self, context, key, delta):
        total = self.cache.incr(key, delta, version := self._swap_version(context, key))
        if version is None:
            self._note_stored(context, key)
        return total

    def decr(self, context, key, delta):
        return self.incr(context, key, -delta)

    def touch(self, context, key, timeout):
        if timeout == 0:
            return self.delete(context, key)
        self.cache.touch(key, timeout, self._version(context, key))
        # With a timeout of None, RedisCache returns whether the key had a TTL.
        return self.has_key(context, key)

    def delete(self, context, key):
        had_deferred = self.cache.delete(key, self._private(context))
        had_value = self.cache.delete(key)
        if transaction := self.open.get(context):
            transaction.deferred.discard(key)
            transaction.visible.discard(key)
            if key in self.locks or key in transaction.locks:
                transaction.locks.add(key)
                transaction.deleted.discard(key)
            else:
                transaction.deleted.add(key)
        self._note_deleted(context, key)
        return had_deferred or had_value

    def delete_many(self, context, keys):
        for key in keys:
            self.delete(context, key)

    def clear(self, context):
        # Not FLUSHDB, which would take the deferred values too.
        for key in self.redis.keys(self.cache.make_key("*")):
            self.redis.delete(key)
        self.deletes[None][context] = next(self.ticks)
        self.locks.clear()
