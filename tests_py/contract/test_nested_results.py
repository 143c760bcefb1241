"""What invalidates an inner result invalidates every result that has used it, and expiry does not."""

import asyncio
import collections
import contextlib
import contextvars
import logging
import threading

import pytest

from distributed_consistent_cache import AsyncCache, ManualClock
from distributed_consistent_cache._compute import fills
from support.helpers import wait_until

# One more than a result can inherit. No two have the same prefix, so nodes cannot replace them by a group.
TOO_MANY_TAGS = [f"{number}row:" for number in range(2501)]
TOO_MANY_NAMES = [f"shop{number}" for number in range(2501)]


class Shop:
    """A page that uses a section, which uses a price. `way` names how the price is cached and invalidated."""

    def __init__(self, cache, way, *, is_async=False, ttl=600, ignore=()):
        self.prices, self.computed = collections.defaultdict(lambda: 3), collections.Counter()
        view = AsyncCache(cache) if is_async else cache
        space, sync_space = view.namespace("shop").namespace("eu"), cache.namespace("shop").namespace("eu")

        def fetch(product):
            return self.prices[product]

        async def fetch_async(product):
            return fetch(product)

        memoize = cache.memoize(ttl=ttl, tags=lambda product: [f"product:{product}"], ignore=ignore)
        price = memoize(fetch_async if is_async else fetch)

        def by_key(where):
            return lambda product: where.get_or_compute(product, lambda: fetch(product), ttl=ttl)

        def in_batch(product):
            return view.get_or_compute_many([product], lambda keys: {key: fetch(key) for key in keys}, ttl=ttl)

        self.price, invalidate = {
            "invalidate": (price, price.invalidate),
            "refresh": (price, price.refresh),
            "invalidate_all": (price, lambda _: price.invalidate_all()),
            "clear_tag": (price, lambda product: cache.clear_tag(f"product:{product}")),
            "remove": (by_key(view), cache.remove),
            "remove_many": (in_batch, lambda product: cache.remove_many([product])),
            "pop": (by_key(view), cache.pop),
            "put": (by_key(view), lambda product: cache.put(product, 4)),
            "put_many": (by_key(view), lambda product: cache.put_many({product: 4})),
            "namespace remove": (by_key(space), sync_space.remove),
            "namespace clear": (by_key(space), lambda _: sync_space.clear()),
            "outer namespace clear": (by_key(space), lambda _: cache.namespace("shop").clear()),
        }[way]
        self._invalidate = invalidate

        def section(product):
            return self.price(product)

        def page(product):
            self.computed[product] += 1
            return self.section(product)

        async def section_async(product):
            return await section(product)

        async def page_async(product):
            return await page(product)

        self.section = cache.memoize(ttl=3600, ignore=ignore)(section_async if is_async else section)
        self._page = cache.memoize(ttl=3600, ignore=ignore)(page_async if is_async else page)

    def page(self, product):
        result = run(self._page(product))
        return result[product] if isinstance(result, dict) else result

    def change(self, product):
        self.prices[product] = 4
        run(self._invalidate(product))


def run(result):
    return asyncio.run(result) if asyncio.iscoroutine(result) else result


WAYS = [
    *("invalidate", "refresh", "invalidate_all", "clear_tag", "remove", "remove_many", "pop", "put", "put_many"),
    *("namespace remove", "namespace clear", "outer namespace clear"),
]
OF_ALL_PRODUCTS = {"invalidate_all", "namespace clear", "outer namespace clear"}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("way", WAYS)
def test_invalidating_the_innermost_result_invalidates_the_page(cache, way, is_async):
    shop = Shop(cache, way, is_async=is_async)
    # The page finds nothing cached, the price, or the section.
    run(shop.price("rum")), run(shop.section("gin"))
    for product in ("tea", "rum", "gin"):
        assert [shop.page(product), shop.page("other")] == [3, 3]
        # Often enough for a hot value, whose markers are checked another way.
        assert {shop.page(product) for _ in range(8)} == {3}
        assert shop.computed[product] == 1
        shop.change(product)
        assert [shop.page(product), shop.page(product), shop.computed[product]] == [4, 4, 2]
    assert way in OF_ALL_PRODUCTS or shop.computed["other"] == 1


@pytest.mark.parametrize("way", ["invalidate", "invalidate_all", "put", "namespace remove"])
def test_page_outlives_its_inner_result_which_can_still_invalidate_it(make_cache, way):
    clock = ManualClock()
    shop = Shop(make_cache(clock=clock), way, ttl=5)
    shop.price("tea"), shop.page("tea")
    for _ in range(2):
        clock.advance(100)
        assert (shop.page("tea"), shop.price("tea"), shop.page("tea"), shop.computed["tea"]) == (3, 3, 3, 1)
    clock.advance(100)
    shop.change("tea")
    assert shop.page("tea") == 4


def test_page_of_100_results_that_expire_during_its_computation_is_computed_once(make_cache):
    clock = ManualClock()
    cache, pages = make_cache(clock=clock), []
    row = cache.memoize(ttl=2)(abs)

    @cache.memoize(ttl=3600, ignore=["clock"])
    def page():
        pages.append(sum(map(row, range(100))))
        clock.advance(30)
        return sum(map(row, range(100)))

    list(map(row, range(50)))
    for _ in range(5):
        assert page() == 4950
        clock.advance(30)
    assert len(pages) == 1


def test_refresh_to_the_same_value_leaves_the_page(cache):
    # Without `ignore`, a refresh must invalidate: the price of another worker's shop may have changed.
    shop = Shop(cache, "refresh", ignore=["self"])
    shop.page("tea"), shop.price.refresh("tea"), shop.page("tea")
    assert shop.computed["tea"] == 1


def test_inherit_false_keeps_only_the_own_key_and_tags(cache):
    def page():
        cache.add_tags("late")
        return cache.get_or_compute("price", lambda: 3, ttl=60, tags=["inner"])

    cache.clear_tag("late")
    cache.get_or_compute("page", page, ttl=60, inherit=False)
    cache.remove("price"), cache.clear_tag("inner")
    assert "page" in cache
    cache.clear_tag("late")
    assert "page" not in cache
    with pytest.raises(TypeError, match="inherit must be a bool"):
        cache.memoize(ttl=60, inherit=0)


@pytest.mark.parametrize("was_cached", [False, True])
def test_page_is_not_served_if_its_inner_result_was_invalidated_meanwhile(cache, was_cached):
    def page():
        price = cache.get_or_compute("price", lambda: 3, ttl=600)
        cache.remove("price")
        return price

    if was_cached:
        cache.get_or_compute("price", lambda: 3, ttl=600)
    assert cache.get_or_compute("page", page, ttl=60) == 3
    assert "page" not in cache


@pytest.mark.parametrize("outcome", ["raises", "is not stored", "cannot be stored"])
@pytest.mark.parametrize("way", ["key", "tag", "deeper key"])
def test_page_depends_on_an_inner_call_that_stores_nothing(cache, outcome, way):
    def price():
        cache.get_or_compute("rate", lambda: 1, ttl=60)
        if outcome == "raises":
            raise LookupError
        return threading.Lock() if outcome == "cannot be stored" else None

    def page():
        with contextlib.suppress(LookupError):
            cache.get_or_compute("price", price, ttl=lambda value: 60 if value else 0, tags=["prices"])
        return "no price"

    cache.get_or_compute("page", page, ttl=60)
    assert "page" in cache
    cache.clear_tag("prices") if way == "tag" else cache.remove("price" if way == "key" else "rate")
    assert "page" not in cache


@pytest.mark.parametrize("ttl", [60, lambda _: 0], ids=["stored", "shared"])
def test_page_depends_on_a_result_that_it_has_waited_for(cache, ttl):
    began, may_end = threading.Event(), threading.Event()

    def price():
        began.set()
        assert may_end.wait(60)
        return cache.get_or_compute("rate", lambda: 3, ttl=60)

    def call_price():
        return cache.get_or_compute("price", price, ttl=ttl, timeout=60)

    threads = [threading.Thread(target=call_price)]
    threads[0].start()
    assert began.wait(60)
    for key in ("page", "other page"):
        threads.append(threading.Thread(target=cache.get_or_compute, args=(key, call_price), kwargs={"ttl": 60}))
        threads[-1].start()
    wait_until(lambda: cache.stats().compute_waits == 2)
    may_end.set()
    for thread in threads:
        thread.join()
    assert len(cache.get_many(["page", "other page"])) == 2
    cache.remove("rate")
    assert not cache.get_many(["page", "other page"])


def test_results_of_a_batch_depend_on_what_its_factory_has_used(cache):
    def pages(keys):
        return dict.fromkeys(keys, cache.get_or_compute("price", lambda: 3, ttl=60))

    cache.get_or_compute_many(["a", "b"], pages, ttl=60)
    assert len(cache.get_many(["a", "b"])) == 2
    cache.remove("price")
    assert not cache.get_many(["a", "b"])


@pytest.mark.parametrize("part", ["€", "a word "])
def test_long_inner_key_invalidates_only_its_own_page(cache, part):
    keys = [part * 300 + end for end in "ab"]
    for key in keys:
        cache.get_or_compute(key[-1], lambda key=key: cache.get_or_compute(key, int, ttl=60), ttl=60)
    cache.remove(keys[0])
    assert list(cache.get_many(["a", "b"])) == ["b"]


def test_added_tag_invalidates_the_result_and_its_users(cache):
    def price():
        cache.add_tags("brand:acme")
        return 3

    cache.add_tags("ignored outside a computation")
    # On servers, the first computation only creates the tag's marker.
    for _ in range(2):
        cache.get_or_compute("page", lambda: cache.get_or_compute("price", price, ttl=60), ttl=60)
    assert len(cache.get_many(["page", "price"])) == 2
    cache.clear_tag("brand:acme")
    assert not cache.get_many(["page", "price"])
    with pytest.raises(TypeError, match="tag must be a str"):
        cache.add_tags(["a list"])


@pytest.mark.parametrize("is_evicted", [False, True])
def test_result_is_not_stored_if_a_tag_was_cleared_before_it_was_added(cache, is_evicted):
    cache.get_or_compute("creates the group keys", lambda: cache.add_tags("other"), ttl=60)

    def price():
        cache.clear_tag("brand:acme")
        if is_evicted:
            cache.remove("dcc:tag:brand:acme")
        cache.add_tags("brand:acme")
        return 3

    assert cache.get_or_compute("page", lambda: cache.get_or_compute("price", price, ttl=60), ttl=60) == 3
    assert not cache.get_many(["page", "price"])


def test_outer_result_is_stored_although_its_inner_results_add_new_tags(cache):
    products = iter(range(100))

    def card(product):
        return cache.get_or_compute(f"card:{product}", lambda: cache.add_tags(f"product:{product}") or product, ttl=60)

    def box():
        return cache.get_or_compute("box", lambda: [card(next(products)) for _ in range(5)], ttl=60)

    # On servers, the first computation creates the group keys.
    box()
    shown = box()
    assert box() == shown

    cache.clear_tag(f"product:{shown[2]}")
    assert box() != shown


def test_only_calls_in_the_context_of_a_running_computation_are_followed(cache, make_cache):
    other, contexts = make_cache(), []

    def use(key, of=cache):
        of.get_or_compute(key, int, ttl=60)

    def page():
        contexts.append(contextvars.copy_context())
        with_context = threading.Thread(target=contextvars.copy_context().run, args=(use, "followed"))
        for thread in (with_context, threading.Thread(target=use, args=("thread",))):
            thread.start(), thread.join()
        use("other cache", other), cache.get("plain")

    cache.get_or_compute("page", page, ttl=60)
    contexts[0].run(use, "too late")
    cache.remove_many(["thread", "other cache", "plain", "too late"]), other.remove("other cache")
    assert "page" in cache
    cache.remove("followed")
    assert "page" not in cache


def test_generation_keys_are_not_listed_or_counted(cache):
    cache.get_or_compute("page", lambda: cache.get_or_compute("price", int, ttl=60), ttl=60)
    assert (sorted(cache), len(cache), cache.stats().puts) == (["page", "price"], 2, 2)


@pytest.mark.parametrize(
    ("way", "named"),
    [
        ("invalidate", "fetch"),
        ("invalidate_all", "fetch"),
        ("clear_tag", 'the tag "product:tea"'),
        ("put", 'depends on "tea"'),
        ("namespace clear", 'the namespace "eu"'),
    ],
)
def test_explain_names_the_dependency(cache, way, named):
    shop = Shop(cache, way, ignore=["self"])
    shop.page("tea")
    key = shop._page.key_for("tea")
    assert cache.explain(key).hit
    shop.change("tea")
    explained = cache.explain(key)
    assert (explained.hit, explained.reason) == (False, "invalidated")
    assert named in explained.sentence


def test_own_tags_do_not_count_against_the_limit_of_dependencies(cache, engine):
    tags = TOO_MANY_TAGS

    def inner():
        return cache.get_or_compute("inner", int, ttl=60, tags=tags)

    cache.get_or_compute("outer", inner, ttl=60)
    assert list(cache.get_many(["inner", "outer"])) == (["inner", "outer"] if "embedded" in engine.name else ["inner"])
    cache.clear_tag(tags[-1])
    assert not cache.get_many(["inner", "outer"])


def test_result_with_too_many_dependencies_is_not_stored_and_is_logged_once(cache, engine, caplog):

    def row(number):
        if "embedded" not in engine.name:
            return cache.get_or_compute(f"row:{number}", int, ttl=60, tags=TOO_MANY_TAGS[number::11])
        # In the process, only namespaces count.
        return max(cache.namespace(name).get_or_compute("row", int, ttl=60) for name in TOO_MANY_NAMES[number::11])

    def page():
        return [row(number) for number in range(11)]

    with caplog.at_level(logging.WARNING):
        for key in "ab":
            assert cache.get_or_compute(key, page, ttl=60, tags=["pages"]) == [0] * 11
    assert caplog.text.count("more cached results than it can depend on, so it is not stored") == 1
    assert not cache.get_many(["a", "b"])

    cache.get_or_compute("a", page, ttl=60, inherit=False)
    assert "a" in cache


def test_result_that_is_not_stored_is_computed_once_for_each_outer_computation(cache):
    source = {"row": 1}
    computed = []

    def level(number):
        def compute():
            computed.append(number)
            if number == 0:
                return [
                    cache.get_or_compute(f"row:{row}", lambda: source["row"], ttl=60, tags=TOO_MANY_TAGS[row::4])
                    for row in range(4)
                ]
            level(number - 1).clear()
            return level(number - 1)

        return cache.get_or_compute(f"level:{number}", compute, ttl=60)

    assert (level(4), computed) == ([1, 1, 1, 1], [4, 3, 2, 1, 0])
    source["row"] = 2
    cache.remove("row:3")
    assert level(4) == [1, 1, 1, 2]


def test_batch_with_too_many_dependencies_is_stored_in_parts_that_stay_current(cache, monkeypatch):
    monkeypatch.setattr(fills, "_BATCH_STAMPS_MAX", 12)
    keys = [f"page:{number}" for number in range(6)]
    batches = []

    def pages(missing):
        batches.append(len(missing))
        return {key: cache.get_or_compute(f"row of {key}", int, ttl=60) for key in missing}

    for _ in range(4):
        assert cache.get_or_compute_many(keys, pages, ttl=60) == dict.fromkeys(keys, 0)
    assert batches == [6, 4, 1]
    for key in keys:
        cache.remove(f"row of {key}")
        assert key not in cache


def test_invalidation_reaches_the_top_of_a_recursion_beyond_the_limit_of_servers(cache):
    stock = dict.fromkeys(range(140), 1)
    computed = []

    @cache.memoize(ttl=60)
    def total(name):
        computed.append(name)
        return sum(map(total, stock)) if name == "shop" else stock[name]

    assert total("shop") == 140
    stock[7] = 11
    total.invalidate(7)
    assert total("shop") == 150
    assert computed == ["shop", *range(140), "shop", 7]


def test_touch_extends_the_tags_of_a_result(cache):
    cache.get_or_compute("page", int, ttl=60, tags=["pages"])
    assert cache.touch("page", 86_400)
    assert cache.ttl("dcc:tag:pages") > 86_000
    assert cache.touch("page", 60)
    assert cache.ttl("dcc:tag:pages") > 86_000
    assert "page" in cache


@pytest.mark.parametrize("kind", ["memoize", "async memoize", "get_or_compute", "async get_or_compute", "namespace"])
def test_recursion_reaches_depth_200(cache, kind):
    @cache.memoize(ttl=60)
    def memoized(n):
        return n if n < 2 else memoized(n - 1) + memoized(n - 2)

    @cache.memoize(ttl=60)
    async def awaited(n):
        return n if n < 2 else await awaited(n - 1) + await awaited(n - 2)

    view, async_cache = cache.namespace("numbers") if kind == "namespace" else cache, AsyncCache(cache)

    def by_key(n):
        return view.get_or_compute(str(n), lambda: n if n < 2 else by_key(n - 1) + by_key(n - 2), ttl=60)

    def awaited_by_key(n):
        async def factory():
            return n if n < 2 else await awaited_by_key(n - 1) + await awaited_by_key(n - 2)

        return async_cache.get_or_compute(str(n), factory, ttl=60)

    fibonacci = {"memoize": memoized, "async memoize": awaited, "async get_or_compute": awaited_by_key}
    assert run(fibonacci.get(kind, by_key)(200)) == 280571172992510140037611932413038677189525


def test_add_invalidates_the_results_that_used_its_key_unless_it_fails(cache):
    computed = []

    def page():
        computed.append(cache.get_or_compute("price", lambda: 3, ttl=600))
        return computed[-1]

    assert cache.get_or_compute("page", page, ttl=600) == 3
    assert not cache.add("price", 4)
    assert (cache.get_or_compute("page", page, ttl=600), computed) == (3, [3])

    # The page outlives the price.
    assert cache.touch("price", 0.001)
    wait_until(lambda: "price" not in cache)
    assert cache.add("price", 4)
    assert cache.get_or_compute("page", page, ttl=600) == 4


def test_incr_invalidates_the_results_that_used_its_key(cache):
    def page():
        return cache.get_or_compute("visits", lambda: 0, ttl=600)

    for visits in range(3):
        assert cache.get_or_compute("page", page, ttl=600) == visits
        cache.incr("visits")


def test_compare_and_put_fails_after_a_result_that_it_depends_on_has_changed(cache):
    cache.get_or_compute("total", lambda: cache.get_or_compute("price", lambda: 1, ttl=600) + 1, ttl=600)
    _, seen = cache.get("total")
    cache.delete("price")
    assert not cache.compare_and_put("total", 3, seen)


def test_page_depends_on_what_a_cancelled_inner_call_has_used(cache):
    view = AsyncCache(cache)

    async def section():
        await view.get_or_compute("price", int, ttl=60)
        raise asyncio.CancelledError

    async def page():
        with contextlib.suppress(asyncio.CancelledError):
            await view.get_or_compute("section", section, ttl=60)

    run(view.get_or_compute("page", page, ttl=60))
    assert "page" in cache
    cache.remove("price")
    assert "page" not in cache
