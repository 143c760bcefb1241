"""The counts of in-process nodes leave out the library's own keys, however those come and go."""

import random

import pytest

from distributed_consistent_cache import Cache, ManualClock


@pytest.mark.parametrize("write_quorum", ["one", "all"])
def test_counts_equal_the_listed_keys_while_tags_and_locks_expire_and_are_evicted(write_quorum):
    clock = ManualClock()
    with Cache(3, 2, node_entries=20, write_quorum=write_quorum, gossip_interval=None, clock=clock) as cache:
        for number in range(150):
            cache.set(f"row:{random.randrange(40)}", number, ttl=9, tags=[f"tag:{random.randrange(40)}"])
            cache.lock(f"job:{number}", ttl=3).acquire()
            clock.advance(1)
            if number % 20 == 0:
                cache.sync()

            assert len(cache) == cache.gauges().keys == sum(key.startswith("row:") for key in cache)


def test_clear_counts_only_the_entries_of_the_user():
    clock = ManualClock()
    with Cache(clock=clock, gossip_interval=None) as cache:
        cache.set("price", 3, tags=["prices"])
        cache.lock("expired", ttl=10).acquire()
        clock.advance(20)

        assert cache.clear() == 1
