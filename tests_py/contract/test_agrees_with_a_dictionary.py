"""While nothing is evicted, a cache is a dictionary of the newest version of each key."""

from dataclasses import dataclass, field
from random import Random
from typing import Any, TypeAlias

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from distributed_consistent_cache import Cache

from .conftest import MakeCache

KEYS = [f"key {number}" for number in range(6)]
VALUES: list[Any] = [None, 0, "a", b"a", (1, "a"), {"x": [1.5]}, "long" * 5000]

Step: TypeAlias = tuple[Any, ...]

# Timestamps of all units meet here on purpose.
pytestmark = pytest.mark.filterwarnings("ignore::distributed_consistent_cache.TimestampWarning")

# A version as the rule orders them: timestamp, put before remove, rank of the value among values of one time.
Version: TypeAlias = tuple[int, bool, int]


def ranks(judge: Cache) -> list[int]:
    """The place of each value among all: found out by asking an empty cache, two values at a time."""

    def wins(one: int, other: int) -> bool:
        judge.put(f"{one} or {other}", VALUES[other], 1)
        return judge.put(f"{one} or {other}", VALUES[one], 1)

    return [sum(wins(index, other) for other in range(len(VALUES))) for index in range(len(VALUES))]


@dataclass
class Model:
    """What must be known."""

    ranks: list[int]
    newest: dict[str, Version] = field(default_factory=dict)

    def write(self, key: str, version: Version) -> bool:
        if version < self.newest.get(key, (-1, False, 0)):
            return False
        self.newest[key] = version
        return True

    def get(self, key: str) -> tuple[Any, int]:
        timestamp, removed, value = self.newest.get(key, (-1, True, 0))
        return (None, -1) if removed else (VALUES[self.ranks.index(value)], timestamp)

    def live_keys(self) -> list[str]:
        return [key for key in KEYS if self.get(key)[1] >= 0]


keys = st.sampled_from(KEYS)
indexes = st.integers(0, len(VALUES) - 1)
timestamps = st.one_of(st.integers(0, 6), st.sampled_from([2**63 - 1, 2**53 + 1, 1_700_000_000_000_000]))
# Each call that writes or reads a key.
CALLS = [
    st.tuples(st.just("put"), keys, indexes, timestamps),
    st.tuples(st.just("remove"), keys, timestamps),
    st.tuples(st.just("put_many"), st.lists(st.tuples(keys, indexes, timestamps))),
    st.tuples(st.just("get"), keys),
]


def random_call(random: Random, timestamp: int) -> Step:
    """One call of a long life: mostly writes, around a time that goes on."""
    time, key = max(0, timestamp + random.randint(-20, 5)), random.choice(KEYS)
    calls: list[Step] = [("put", key, random.randrange(len(VALUES)), time), ("remove", key, time), ("get", key)]
    return random.choices(calls, [3, 1, 1])[0]


def take(cache: Cache, model: Model, step: Step) -> None:
    """Do the same with the cache and with the dictionary; both answer the same."""
    match step:
        case ("put", key, index, timestamp):
            assert cache.put(key, VALUES[index], timestamp) is model.write(key, (timestamp, False, model.ranks[index]))
        case ("remove", key, timestamp):
            was_live = model.get(key)[1] >= 0
            newest = model.write(key, (timestamp, True, 0))
            assert cache.remove(key, timestamp) is (newest and was_live)
        case ("put_many", items):
            cache.put_many([(key, VALUES[index], timestamp) for key, index, timestamp in items])
            for key, index, timestamp in items:
                model.write(key, (timestamp, False, model.ranks[index]))
        case ("get", key):
            assert cache.get(key) == model.get(key)


def compare(cache: Cache, model: Model) -> None:
    """All that can be read says the same."""
    live = model.live_keys()
    assert cache.get_many(KEYS) == {key: model.get(key) for key in live}
    assert [cache.get(key) for key in KEYS] == [model.get(key) for key in KEYS]
    assert [key for key in KEYS if key in cache] == live
    assert (sorted(cache), len(cache)) == (live, len(live))


@pytest.fixture
def model(make_cache: MakeCache) -> Model:
    return Model(ranks(make_cache()))


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(steps=st.lists(st.one_of(CALLS)))
def test_cache_agrees_with_a_dictionary_after_every_call(
    make_cache: MakeCache, model: Model, steps: list[Step]
) -> None:
    model.newest.clear()
    with make_cache() as cache:
        for step in steps:
            take(cache, model, step)
            compare(cache, model)


@pytest.mark.parametrize("seed", range(5))
def test_a_long_sequence_of_calls_agrees_with_a_dictionary(seed: int, cache: Cache, model: Model) -> None:
    random = Random(seed)
    for number in range(2000):
        take(cache, model, random_call(random, number // 10))
    compare(cache, model)
