"""In the process, the generation keys of inner results do not limit how many outer results fit."""

import pytest

from distributed_consistent_cache import Cache


def compute_page(cache, page, inner_ttl=3600):
    keys = [f"price:{page}:{row}" for row in range(20)]

    def total():
        return len(cache.get_or_compute_many(keys, dict.fromkeys, ttl=inner_ttl))

    cache.get_or_compute(f"page:{page}", total, ttl=3600)


def never_stored(_):
    return 0


@pytest.mark.parametrize(("pages", "inner_ttl"), [(100, 3600), (300, never_stored)], ids=["own share", "free capacity"])
def test_pages_stay_valid_while_the_cache_has_room(pages, inner_ttl):
    with Cache(nodes=1, node_capacity="512KiB") as cache:
        for page in range(pages):
            compute_page(cache, page, inner_ttl)

        assert cache.stats().evictions == 0
        assert len(cache.get_many(f"page:{page}" for page in range(pages))) >= 0.95 * pages


@pytest.mark.slow
def test_hot_page_keeps_its_generation_keys_while_others_turn_over():
    with Cache(nodes=1, node_capacity="256KiB") as cache:
        compute_page(cache, "hot")
        for page in range(900):
            compute_page(cache, page, never_stored)
            assert [cache.get_value("page:hot") for _ in range(5)] == [20] * 5

        cache.delete("price:hot:7")
        assert cache.get_value("page:hot") is None
