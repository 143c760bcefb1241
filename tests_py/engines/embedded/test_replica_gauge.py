"""`copies_in_use` of in-process nodes: the replicas of the most recently used third of the keys."""

import pytest

from distributed_consistent_cache import Cache

OLD = [f"old:{number}" for number in range(400)]
NEW = [f"new:{number}" for number in range(400)]


@pytest.fixture
def cache():
    with Cache(nodes=3, replicas=3, gossip_interval=None) as opened:
        yield opened


def test_gauge_is_unknown_without_keys(cache):
    assert cache.stats().copies_in_use is None
    assert "dcc_copies_in_use" not in cache.metrics()


def test_gauge_counts_only_the_recently_used_keys(cache):
    for key in OLD[:200]:
        cache.put(key, 1)
    for key in NEW:
        cache.put(key, 1, write_quorum="one")

    assert cache.stats().effective_copies == pytest.approx(5 / 3)
    assert cache.stats().copies_in_use == pytest.approx(1, abs=0.1)

    cache.sync()
    assert cache.gauges().copies_in_use == 3
    assert "dcc_copies_in_use 3.0" in cache.metrics()


def test_gauge_does_not_favour_keys_with_more_replicas(cache):
    for replicated, single in zip(OLD, NEW, strict=True):
        cache.put(replicated, 1)
        cache.put(single, 1, write_quorum="one")

    assert cache.stats().copies_in_use == pytest.approx(2, abs=0.1)


def test_gauge_does_not_affect_lru_order(cache):
    def ranks():
        return [owner.used_since for key in OLD for owner in cache.explain(key).owners]

    cache.put_many(dict.fromkeys(OLD, 1))
    before = ranks()

    assert cache.stats().copies_in_use == 3
    assert ranks() == before
