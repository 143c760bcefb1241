"""The one difference that guarded sets make to a backend: a set or an add that raced with a delete.

Used by `differential.py`, in front of Django's `RedisCache` or of `reference.py`.
"""

import collections

RACED = "Set after a miss"


class Row(int):
    """A number that is no plain int, so that its `add` is guarded. Redis gets the int."""


class Guarded:
    """Takes the calls of several contexts. `call(context, name, *args)` makes those that have not lost."""

    def __init__(self, reference, call):
        self._reference, self._call = reference, call
        # For each context: when it missed a key, the number whose set has lost, and the keys that it has added.
        self._missed, self._lost = collections.defaultdict(dict), collections.defaultdict(dict)
        # Any context releases the locks of None, which were added without a miss.
        self._locks = collections.defaultdict(set)
        # When each key was last deleted, and when by another context than that of its `add`. None stands for all keys.
        self._deleted, self._invalidated = {}, {}
        reference.on_repeated_delete = self._note_invalidation

    def _forget(self, context, key):
        self._missed[context].pop(key, None)
        self._lost[context].pop(key, None)

    def _note_read(self, context, key, is_found):
        self._forget(context, key)
        if not is_found:
            self._missed[context][key] = next(self._reference.ticks)

    def _note_invalidation(self, context, key):
        self._forget(context, key)
        self._deleted[key] = self._invalidated[key] = next(self._reference.ticks)

    def _note_delete(self, context, key):
        if key in self._locks[context] | self._locks[None]:
            self._locks[context].discard(key)
            self._locks[None].discard(key)
            self._forget(context, key)
            self._deleted[key] = next(self._reference.ticks)
        else:
            self._note_invalidation(context, key)

    def _loses(self, context, key, value, *, is_add=False):
        missed, deletes = self._missed[context].get(key), self._invalidated if is_add else self._deleted
        self._forget(context, key)
        is_guarded = missed is not None and (not is_add or isinstance(value, Row))
        if not is_guarded or max(deletes.get(key, -1), deletes.get(None, -1)) < missed:
            return False
        transaction = None if is_add else self._reference.open.get(context)
        if transaction and transaction.has_written:
            self._note_invalidation(context, key)
            self._call(context, "delete", key)
        elif transaction and missed > self._reference.deletes_after(context, key):
            # The transaction's own rule rejects it.
            return False
        self._reference.differences[RACED] += 1
        if not is_add:
            self._reference.reject(key, value)
        return True

    def _lose_counter(self, context, key, value, timeout):
        self._lost[context][key] = value, timeout, next(self._reference.ticks)
        return False

    def _create_counter(self, context, key):
        value, timeout, set_at = self._lost[context][key]
        if max(self._invalidated.get(key, -1), self._invalidated.get(None, -1)) < set_at:
            self._call(context, "add", key, value, timeout)

    def run(self, context, name, *args):
        """Return the result of a call."""
        follows_miss = name == "add" and args[0] in self._missed[context]
        match name, *args:
            case ("set" | "touch", key, *_, 0) | ("delete", key):
                self._note_delete(context, key)
            case ("set_many", keys, 0) | ("delete_many", keys):
                for key in keys:
                    self._note_delete(context, key)
            case ("clear",):
                self._note_invalidation(context, None)
                for records in (self._missed, self._lost, self._locks):
                    records.pop(context, None)
                self._locks.pop(None, None)
            case ("set" | "add", key, value, timeout) if timeout != 0:
                if self._loses(context, key, value, is_add=name == "add"):
                    return name == "set" and self._lose_counter(context, key, value, timeout)
            case ("set_many", values, timeout):
                lost = [key for key in values if self._loses(context, key, values[key])]
                for key in lost:
                    self._lose_counter(context, key, values[key], timeout)
                return lost + self._call(context, name, {k: v for k, v in values.items() if k not in lost}, timeout)
            case ("get_or_set", key, *_):
                self._forget(context, key)
            case ("incr" | "decr", key, _) if key in self._lost[context]:
                self._create_counter(context, key)
        result = self._call(context, name, *args)
        if name == "add" and result and args[2] != 0:
            for holder in (context,) if follows_miss else (context, None):
                self._locks[holder].add(args[0])
        self._note_result(context, name, args, result)
        return result

    def _note_result(self, context, name, args, result):
        match name, *args:
            case ("get" | "has_key", key):
                self._note_read(context, key, result is not None and result is not False)
            case ("get_many", keys):
                for key in keys:
                    self._note_read(context, key, key in result)
            case ("incr" | "decr" | "touch", key, _) if self._call(context, "has_key", key):
                self._forget(context, key)
