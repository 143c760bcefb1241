"""An invalidation reaches the results that have used its key, while one server becomes a fleet and back."""

import contextvars
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.connecting import Connect
from support.helpers import run_background_ticks, wait_until
from support.servers import Server

StartServer = Callable[..., Server]

# A generation key has only the start of a long key.
PRODUCTS = ["tea", "rice", "{milk}", "salt", "oil" * 100]

INVALIDATIONS: dict[str, Callable[[Cache[Any], str, int], object]] = {
    "delete": lambda cache, product, _: cache.namespace("prices").delete(product),
    "set": lambda cache, product, price: cache.namespace("prices").set(product, price),
    "tag": lambda cache, product, _: cache.clear_tag(product[:10]),
    "namespace": lambda cache, *_: cache.namespace("prices").clear(),
}


class Shop:
    """Each page is a cached result that uses a cached price."""

    def __init__(self) -> None:
        self.price = 1
        self.renders = 0

    def page(self, cache: Cache[Any], product: str) -> Any:
        def render() -> Any:
            self.renders += 1
            return cache.namespace("prices").get_or_compute(product, lambda: self.price, ttl=3600, tags=[product[:10]])

        return cache.get_or_compute(f"page:{product}", render, ttl=3600)

    def assert_current(self, cache: Cache[Any]) -> None:
        assert [self.page(cache, product) for product in PRODUCTS] == [self.price] * len(PRODUCTS)

    def cache_pages(self, cache: Cache[Any]) -> None:
        def are_hits() -> bool:
            before = self.renders
            self.assert_current(cache)
            return self.renders == before

        wait_until(are_hits)

    def change_prices(self, cache: Cache[Any], how: str = "delete") -> None:
        self.price += 1
        for product in PRODUCTS:
            INVALIDATIONS[how](cache, product, self.price)

    def check_invalidations(self, *, writer: Cache[Any], reader: Cache[Any]) -> None:
        # A price that was set has no tag, so that comes last.
        for how in "delete", "tag", "namespace", "set":
            self.cache_pages(reader)
            self.change_prices(writer, how)
            self.assert_current(reader)


def test_page_cached_on_a_single_server_is_still_invalidated_while_a_second_server_joins(
    start_server: StartServer, connect: Connect
) -> None:
    cache = connect(start_server().url, near=None)
    shop = Shop()
    shop.cache_pages(cache)
    cache.get_or_compute("plain", lambda: "kept", ttl=3600)

    cache.add_server(start_server().url)
    shop.change_prices(cache)

    shop.assert_current(cache)
    assert cache.get_value("plain") == "kept"


@pytest.mark.fault
def test_pages_are_invalidated_after_growth_and_after_shrinking(start_server: StartServer, connect: Connect) -> None:
    url = start_server().url
    cache = connect(url, near=None)
    shop = Shop()
    shop.cache_pages(cache)

    added = cache.add_server(start_server().url)
    wait_until(lambda: cache.sync().converged)
    shop.change_prices(cache)
    with connect(url, near=None) as later:
        shop.check_invalidations(writer=cache, reader=later)

    cache.remove_server(added)
    wait_until(lambda: cache.sync().converged)
    single = connect(url, near=None)
    shop.check_invalidations(writer=single, reader=cache)
    shop.check_invalidations(writer=cache, reader=single)

    shop.change_prices(cache)
    shop.cache_pages(cache)
    renders = shop.renders
    assert not single.namespace("prices").add("tea", 0)
    shop.assert_current(cache)
    assert shop.renders == renders


@pytest.mark.fault
def test_page_that_was_invalidated_on_a_fleet_does_not_return_when_it_shrinks(
    start_server: StartServer, connect: Connect
) -> None:
    url = start_server().url
    cache = connect(url, near=None)
    shop = Shop()
    shop.cache_pages(cache)

    added = cache.add_server(start_server().url)
    wait_until(lambda: cache.sync().converged)
    shop.change_prices(cache)
    cache.remove_server(added)
    wait_until(lambda: cache.sync().converged)

    shop.assert_current(connect(url, near=None))


@pytest.mark.fault
def test_fleet_of_one_shares_invalidations_with_a_client_of_its_server(
    start_server: StartServer, connect: Connect
) -> None:
    url = start_server().url
    single = connect(url, near=None)
    fleet = connect(url, near=None)
    shop = Shop()

    # The other client has yet to notice the change.
    fleet.change_placement(zones={0: "a"})
    shop.assert_current(fleet)
    shop.change_prices(single)
    shop.assert_current(fleet)

    run_background_ticks(single)
    shop.check_invalidations(writer=single, reader=fleet)
    shop.check_invalidations(writer=fleet, reader=single)


@pytest.mark.parametrize(("saved_on", "restored_on"), [(1, 2), (2, 1), (1, 1)])
def test_page_is_still_invalidated_after_a_snapshot_moves_it_between_a_server_and_a_fleet(
    saved_on: int, restored_on: int, start_server: StartServer, connect: Connect, tmp_path: Path
) -> None:
    source = connect([start_server().url for _ in range(saved_on)], near=None)
    target = connect([start_server().url for _ in range(restored_on)], near=None, prefix="other:")
    shop = Shop()
    shop.cache_pages(source)

    source.save(tmp_path / "snapshot")
    target.restore(tmp_path / "snapshot")
    shop.change_prices(target)

    shop.assert_current(target)


@pytest.mark.parametrize("count", [1, 3])
def test_restore_brings_back_no_page_whose_price_was_deleted(
    count: int, start_server: StartServer, connect: Connect, tmp_path: Path
) -> None:
    def page(cache: Cache[Any], price: str) -> Any:
        return cache.get_or_compute("page", lambda: cache.get_or_compute("price", lambda: price, ttl=600), ttl=600)

    source, target = (connect([start_server().url for _ in range(count)], near=None) for _ in range(2))
    assert page(source, "old") == page(source, "other") == "old"
    source.save(tmp_path / "snapshot")

    target.delete("price")
    target.restore(tmp_path / "snapshot")

    assert page(target, "new") == "new"


def test_set_after_a_miss_loses_to_a_delete_made_before_a_second_server_was_added(
    start_server: StartServer, connect: Connect
) -> None:
    url = start_server().url
    slow, other = (connect(url, guard_sets=True, near=None) for _ in range(2))
    assert slow.get_value("price") is None
    contextvars.Context().run(other.delete, "price")
    contextvars.Context().run(other.set, "price", "new")

    slow.add_server(start_server().url)
    assert not slow.set("price", "old")
    assert slow.get_value("price") != "old"
