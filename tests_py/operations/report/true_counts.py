"""A random application that counts its own calls: a get is a hit if it returns a value that it did not compute."""

import collections
import random
import uuid

from distributed_consistent_cache import SerializationError

TTL = 3600
KEYS = 3
TAGS = ["a", "b", "c"]


class Application:
    """Its cache must have `decode="plain"`, which makes a UUID unreadable."""

    def __init__(self, cache, style, names, *, is_in_process):
        self.counts = collections.Counter()
        self.cache = cache
        self.run = style.run
        self.is_in_process = is_in_process
        self.scope = style.of(cache)
        self.blocking = cache
        for name in names:
            self.scope = self.scope.namespace(name)
            self.blocking = self.blocking.namespace(name)

        def memoize(function, **options):
            return self.scope.memoize(ttl=TTL, **options)(style.function(function))

        self.inner = self.blocking.memoize(ttl=TTL, tags=["c"])(inner)
        self.functions = [
            memoize(untagged),
            memoize(one_tag, tags=TAGS[:1]),
            memoize(three_tags, tags=TAGS),
            memoize(with_stale_period, stale=TTL),
            memoize(unreadable),
            memoize(outer),
        ]
        Application.current = self

    def computed(self, value):
        """Turn the hit that the caller has assumed into a miss."""
        self.counts.update(hits=-1, misses=1, computed=1, puts=1)
        return value

    def call(self, function, *args, **kwargs):
        self.counts["hits"] += 1
        return self.run(function(*args, **kwargs))

    def count_get(self, entry):
        self.counts["hits" if entry[1] >= 0 else "misses"] += 1

    def step(self):
        """Make one random call, and return its name."""
        name = random.choice([name for name in dir(self) if name.startswith("do_")] + 8 * ["do_memoized"])
        getattr(self, name)(random.randrange(KEYS))
        return name

    def do_memoized(self, number):
        function = random.choice(self.functions)
        # Repeated hits make a value hot.
        for _ in range(random.choice([1, 5])):
            self.call(function, number)

    def do_get_or_compute(self, number):
        self.call(
            self.scope.get_or_compute, f"result:{number}", lambda: self.computed([1]), ttl=TTL, tags=TAGS[number:]
        )

    def do_get_or_compute_many(self, number):
        def compute(keys):
            return {key: self.computed(uuid.uuid4() if key == "odd:0" else [1]) for key in keys}

        self.counts["hits"] += 1
        self.call(self.scope.get_or_compute_many, [f"result:{number}", "odd:0"], compute, ttl=TTL, tags=["b"])

    def do_get(self, number):
        for key in keys_of(number):
            try:
                self.count_get(self.run(self.scope.get(key, read_quorum=random.choice([None, None, "all"]))))
            except SerializationError:
                self.counts["misses"] += 1

    def do_get_many(self, number):
        keys = keys_of(number)
        found = self.run(self.scope.get_many(keys, on_error="skip"))
        self.counts.update(hits=len(found), misses=len(keys) - len(found))

    def do_inspect(self, number):
        for key in keys_of(number):
            self.run(self.scope.ttl(key))
            assert (key in self.blocking) == self.blocking.explain(key).hit

    def do_set(self, number):
        self.counts["puts"] += self.run(self.scope.set(f"value:{number}", 1, ttl=TTL))

    def do_set_with_tags(self, number):
        self.counts["puts"] += self.run(self.scope.set(f"result:{number}", [1], ttl=TTL, tags=TAGS[number:]))

    def do_prime(self, number):
        self.counts["puts"] += self.inner.prime(number, number)

    def do_add(self, number):
        self.counts["puts"] += self.run(self.scope.add(f"value:{number}", 1, ttl=TTL))

    def do_replace(self, number):
        self.counts["puts"] += self.run(self.scope.replace(f"value:{number}", 1, ttl=TTL))

    def do_incr(self, number):
        self.run(self.scope.incr(f"value:{number}", ttl=TTL))
        self.counts["puts"] += 1

    def do_touch(self, number):
        self.run(self.scope.touch(f"value:{number}", TTL))

    def do_delete(self, number):
        self.run(self.scope.delete(f"value:{number}"))
        self.counts["removes"] += 1

    def do_pop(self, number):
        self.count_get(self.run(self.scope.pop(f"value:{number}")))
        self.counts["removes"] += 1

    def do_invalidate(self, number):
        self.inner.invalidate(number)
        self.counts["removes"] += 1

    def do_invalidate_all(self, _):
        count = self.inner.invalidate_all()
        # In the process, that removes each result.
        self.counts["removes"] += count if self.is_in_process else 0

    def do_clear_tag(self, number):
        self.cache.clear_tag(TAGS[number])

    def do_clear_namespace(self, number):
        if self.blocking is not self.cache and number == 0:
            self.run(self.scope.clear())


def keys_of(number):
    return [f"value:{number}", f"result:{number}", "odd:0"]


def untagged(number):
    return Application.current.computed(number)


def one_tag(number):
    return Application.current.computed(str(number))


def three_tags(number):
    return Application.current.computed([number])


def with_stale_period(number):
    return Application.current.computed(number)


def unreadable(number):
    return Application.current.computed(uuid.UUID(int=number))


def inner(number):
    return Application.current.computed(number)


def outer(number):
    application = Application.current
    return application.computed([application.call(application.inner, part) for part in range(number + 1)])
