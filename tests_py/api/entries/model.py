"""What the operations on keys do, as the manual says it: a dict, and each caller's misses and locks."""

from collections import defaultdict

# Each way to delete one key, which the model treats alike.
DELETES = (
    "delete",
    "remove",
    "remove_at",
    "remove_many",
    "pop",
    "compare_and_remove",
    "del_item",
    "pop_item",
    "expire",
)


class Model:
    """Each method takes the caller first, and returns what the clients of `clients.py` must return."""

    def __init__(self, *, guards):
        self.guards = guards
        self.values = {}
        # For each caller and missed key, the kinds of deletes since that miss.
        self.misses = defaultdict(dict)
        self.own_locks = defaultdict(set)
        self.shared_locks = set()

    def run(self, caller, operation, *args):
        return getattr(self, "delete" if operation in DELETES else operation)(caller, *args)

    def get(self, caller, key):
        if key in self.values:
            self.misses[caller].pop(key, None)
        elif self.guards:
            self.misses[caller][key] = set()
        return self.values.get(key)

    def peek(self, _caller, key):
        return self.values.get(key)

    def set(self, caller, key, value):
        if not self._deletes_since_miss(caller, key):
            return self.put(caller, key, value)

        if self.values.get(key, value) != value:
            del self.values[key]
            self._note_for_misses(key, "rejected set")
        return False

    def _deletes_since_miss(self, caller, key):
        """End the caller's miss. Returns the kinds of deletes since then, or None without a miss."""
        deletes = self.misses[caller].pop(key, None)
        # A rejected set leaves no delete record, so a refill hides it.
        return deletes - {"rejected set"} if deletes and key in self.values else deletes

    def _note_for_misses(self, key, kind):
        for misses in self.misses.values():
            if key in misses:
                misses[key].add(kind)

    def set_many(self, caller, items):
        return sorted(key for key, value in items.items() if not self.set(caller, key, value))

    def put(self, _caller, key, value):
        self.values[key] = value
        return True

    def add(self, caller, key, value):
        deletes = self._deletes_since_miss(caller, key)
        if key in self.values or "invalidation" in (deletes or ()) or deletes == {"rejected set"}:
            return False

        self.values[key] = value
        if deletes is None:
            self.own_locks[caller].add(key)
            self.shared_locks.add(key)
        return True

    def replace(self, caller, key, value):
        if key not in self.values:
            return False
        self.misses[caller].pop(key, None)
        return self.put(caller, key, value)

    def compare_and_put(self, caller, key, value):
        return self.put(caller, key, value)

    def fail_to_remove(self, _caller, _key):
        return False

    def incr(self, caller, key):
        self.misses[caller].pop(key, None)
        self.values[key] = self.values.get(key, 0) + 1
        return self.values[key]

    def touch(self, _caller, key):
        return key in self.values

    def touch_as_hit(self, caller, key):
        """Django's `touch`, which also ends a miss."""
        return key in self.values and self.get(caller, key) is not None

    def delete(self, caller, key):
        is_release = key in self.own_locks[caller] or key in self.shared_locks
        self.own_locks[caller].discard(key)
        self.shared_locks.discard(key)

        self.misses[caller].pop(key, None)
        self._note_for_misses(key, "release" if is_release else "invalidation")
        return self.values.pop(key, None) is not None

    def set_without_room(self, caller, key, *, hides_errors):
        """A set of a longer value on a full server. A backend that hides the error deletes the old value."""
        if hides_errors:
            self.delete(caller, key)

    def set_without_server(self, _caller, key, value):
        """The journal retries a set, but creates no key."""
        if key in self.values:
            self.values[key] = value

    def clear(self, caller):
        self.values.clear()
        self.shared_locks.clear()
        self.own_locks[caller].clear()
        self.misses[caller].clear()
        for misses in self.misses.values():
            for deletes in misses.values():
                deletes.add("invalidation")
