"""While nothing is evicted, a cache is a dictionary of the newest version of each key."""

from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from distributed_consistent_cache import Cache
from support.dictionary_model import CALLS, KEYS, VALUES, Model, Step, compare, take
from support.fixture_types import MakeCache

# Timestamps of all units meet here on purpose.


def random_call(random: Random, timestamp: int) -> Step:
    """One call of a long life: mostly writes, around a time that goes on."""
    time, key = max(0, timestamp + random.randint(-20, 5)), random.choice(KEYS)
    calls: list[Step] = [("put", key, random.randrange(len(VALUES)), time), ("remove", key, time), ("get", key)]
    return random.choices(calls, [3, 1, 1])[0]


@pytest.fixture
def model() -> Model:
    return Model()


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
