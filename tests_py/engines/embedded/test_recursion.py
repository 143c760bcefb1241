"""In the process, an invalidation reaches exactly the results that used the key, and makes no recursion exponential."""

import asyncio
import contextvars
import logging
import math
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import Cache, ManualClock
from support.helpers import functions_called, wait_until
from support.seeds import seeds

WAYS = ["invalidate", "delete", "set", "prime", "refresh", "invalidate_all"]


@pytest.fixture
def cache(caplog):
    with Cache(1, node_capacity="64MiB") as cache:
        yield cache
    assert not [record for record in caplog.get_records("call") if record.levelno >= logging.WARNING]


def tree(nodes):
    return [range(4 * node + 1, min(4 * node + 5, nodes)) for node in range(nodes)]


def chain(nodes):
    return [range(node + 1, min(node + 3, nodes)) for node in range(nodes)]


def random_graph(rng):
    """A short reach makes it deep, and a long one wide."""
    nodes, reach = rng.choice([(150, 3), (300, 12), (400, 100)])
    later = (range(node + 1, min(node + 1 + reach, nodes)) for node in range(nodes))
    return [rng.sample(choices, min(len(choices), rng.randint(2, 3))) for choices in later]


class Graph:
    """A node's total is its stock and the totals of its children. `kinds` says how the nodes are cached, in turn."""

    def __init__(self, cache, children, kinds=("plain",)):
        self.cache = cache
        self.children = children
        self.kinds = kinds
        self.stock = [1] * len(children)
        self.runs = 0
        self.after_read = lambda node: None
        self.functions = {kind: self._memoized(kind) for kind in kinds}

    def _memoized(self, kind):
        def total(node):
            if kind == "add_tags":
                self.cache.add_tags(f"node:{node}")
            return self._compute(node)

        total.__qualname__ = kind
        options = {
            "tagged": {"tags": lambda node: [f"node:{node}"]},
            "unlike_tags": {"tags": lambda node: [f"{node}x:stock"]},
            "ttl_function": {"ttl": lambda _: 600},
            "stale": {"stale": 60},
        }
        place = self.cache.namespace("shop") if kind == "namespace" else self.cache
        return place.memoize(**{"ttl": 600, "ignore": ["self"]} | options.get(kind, {}))(total)

    def _compute(self, node):
        self.runs += 1
        total = self.stock[node]
        self.after_read(node)
        for child in self.children[node]:
            total += self.total(child)
        return total

    def kind_of(self, node):
        return self.kinds[node % len(self.kinds)]

    def total(self, node):
        if self.kind_of(node) == "by_key":
            return self.cache.get_or_compute(f"total:{node}", lambda: self._compute(node), ttl=600)
        return self.functions[self.kind_of(node)](node)

    def expected(self):
        totals = list(self.stock)
        for node in reversed(range(len(totals))):
            totals[node] += sum(totals[child] for child in self.children[node])
        return totals

    def change(self, node, way):
        self.stock[node] += 1
        function = self.functions[self.kind_of(node)]
        if self.kind_of(node) == "by_key":
            self.cache.delete(f"total:{node}")
        elif way == "clear_tag":
            self.cache.clear_tag(f"node:{node}")
        elif way == "delete":
            self.cache.delete(function.key_for(node))
        elif way == "set":
            self.cache.set(function.key_for(node), self.stock[node])
        elif way == "prime":
            function.prime(self.stock[node], node)
        elif way == "invalidate_all":
            function.invalidate_all()
        else:
            getattr(function, way)(node)

    def change_any(self, rng):
        way = rng.choice(WAYS)
        # A value that the program stores has no dependencies, so only a leaf gets one.
        node = len(self.stock) - 1 if way in ("set", "prime") else rng.randrange(len(self.stock))
        self.change(
            node, rng.choice([way, "clear_tag"]) if self.kind_of(node) == "tagged" and self.children[node] else way
        )


def random_kinds(rng):
    return rng.sample(
        ["plain", "tagged", "add_tags", "ttl_function", "stale", "namespace", "by_key"], rng.randint(1, 3)
    )


@pytest.mark.parametrize("children", [tree(341), chain(120)], ids=["tree", "chain"])
@pytest.mark.parametrize(
    ("kind", "way"),
    [
        *(("plain", way) for way in WAYS),
        ("tagged", "clear_tag"),
        ("add_tags", "clear_tag"),
        ("namespace", "invalidate"),
        ("ttl_function", "invalidate"),
        ("by_key", "delete"),
    ],
)
def test_change_of_a_leaf_reaches_the_top_of_a_large_recursion(cache, children, kind, way):
    graph = Graph(cache, children, [kind])
    assert graph.total(0) == graph.total(0) == graph.expected()[0]
    assert graph.runs == len(children)

    graph.change(len(children) - 1, way)
    assert graph.total(0) == graph.expected()[0]


@pytest.mark.parametrize("kinds", [["plain"], ["by_key"], ["tagged", "stale"]], ids=str)
def test_result_that_uses_3000_others_is_stored_and_invalidated(cache, kinds):
    graph = Graph(cache, [range(1, 3001), *[()] * 3000], kinds)
    assert graph.total(0) == graph.total(0) == graph.runs == 3001
    graph.change(7, "delete")
    assert graph.total(0) == 3002


def test_recursion_with_3000_unlike_tags_is_stored_and_invalidated(cache):
    children = tree(300)
    stock = [1] * len(children)

    @cache.memoize(ttl=600, tags=lambda node: [f"{node}.{part}x:stock" for part in range(10)], ignore=["stock"])
    def total(node):
        return stock[node] + sum(map(total, children[node]))

    assert total(0) == 300
    stock[299] = 2
    assert total(0) == 300
    cache.clear_tag("299.9x:stock")
    assert total(0) == 301


def test_change_of_a_leaf_reaches_the_top_of_a_recursive_coroutine(cache):
    children = tree(341)
    stock = [1] * 341

    @cache.memoize(ttl=600, ignore=["children", "stock"])
    async def total(node):
        return stock[node] + sum(await asyncio.gather(*map(total, children[node])))

    assert asyncio.run(total(0)) == asyncio.run(total(0)) == 341
    assert total.cache_info() == (1, 341)
    stock[340] += 1
    asyncio.run(total.invalidate(340))
    assert asyncio.run(total(0)) == 342


def users_of(children, node):
    """The node, and all that have used it."""
    users = {node}
    for parent in reversed(range(node)):
        if users.intersection(children[parent]):
            users.add(parent)
    return users


@pytest.mark.parametrize("seed", seeds(20, everyday=3))
def test_invalidation_reaches_exactly_the_results_that_used_the_key(cache, seed):
    rng = random.Random(seed)
    graph = Graph(cache, random_graph(rng), random_kinds(rng))
    nodes = range(len(graph.stock))
    computed = []
    graph.after_read = computed.append
    for node in reversed(nodes):
        graph.total(node)

    for changed in rng.sample(nodes, 3):
        computed.clear()
        graph.change(changed, "clear_tag" if "tag" in graph.kind_of(changed) else "invalidate")
        assert [graph.total(node) for node in reversed(nodes)] == graph.expected()[::-1]
        assert sorted(computed) == sorted(users_of(graph.children, changed))


def test_invalidating_the_end_of_a_long_chain_computes_one_result(cache):
    graph = Graph(cache, [[day - 1] if day else [] for day in range(730)])
    for day in range(730):
        graph.total(day)

    graph.change(729, "invalidate")
    assert (graph.total(729), graph.runs) == (731, 731)


@pytest.mark.parametrize("kinds", [["plain"], ["plain", "stale"], ["by_key"]], ids=str)
def test_edit_of_one_tree_leaves_the_others_alone(cache, kinds):
    trees = [[[341 * number + child for child in children] for children in tree(341)] for number in range(3)]
    graph = Graph(cache, [children for nodes in trees for children in nodes], kinds)
    assert [graph.total(341 * number) for number in range(3)] == [341] * 3

    graph.runs = 0
    graph.change(340, "invalidate")
    assert [graph.total(341 * number) for number in range(3)] == [342, 341, 341]
    assert graph.runs == 5


def test_results_beyond_the_memory_for_edges_hit_and_are_invalidated_together():
    with Cache(1, node_capacity="1MiB") as cache:
        graph = Graph(cache, [[day - 1] if day else [] for day in range(6000)])
        for day in range(6000):
            assert graph.total(day) == day + 1
        assert graph.runs == 6000

        # The edges are dropped, so the last day takes an earlier one along.
        graph.change(5999, "invalidate")
        assert graph.functions["plain"].key_for(5998) not in cache


class Shop:
    """Each product has a recursion of 41 results, with about 1,000 edges."""

    def __init__(self, cache):
        self.costs = Counter()
        self.computed = set()

        @cache.memoize(ttl=60, ignore=["self"])
        def price(product, length):
            self.computed.add(product)
            return self.costs[product, length] + max((price(product, less) for less in range(length)), default=0)

        self.price = price

    def prices(self, products):
        return [self.price(product, 40) for product in products]

    def edit(self, product):
        self.costs[product, 0] += 1
        self.price.invalidate(product, 0)
        self.computed.clear()


def test_edges_borrow_free_capacity_and_return_it_when_the_cache_fills():
    with Cache(1, node_capacity="4MiB") as cache:
        shop = Shop(cache)
        shop.prices(range(30))
        shop.edit(0)
        assert shop.prices(range(30)) == [1] + [0] * 29
        assert shop.computed == {0}

        for number in range(5000):
            cache.set(f"filler:{number}", bytes(1000))
            shop.prices(range(30))
        assert shop.computed == {0}

        # The edges are dropped, so an edit takes the other products along.
        shop.edit(1)
        assert shop.prices(range(30)) == [1, 1] + [0] * 28
        assert len(shop.computed) == 30


def test_edges_of_expired_results_go_first_unless_a_live_result_has_used_them():
    clock = ManualClock()
    with Cache(1, node_capacity="2MiB", clock=clock) as cache:
        shop = Shop(cache)
        graph = Graph(cache, tree(341))

        def page():
            return cache.get_or_compute("page", lambda: graph.total(0), ttl=10**6)

        for first in range(0, 120, 3):
            assert (page(), graph.runs) == (341, 341)
            clock.advance(1000)
            products = range(first, first + 3)
            shop.prices(products)
            shop.edit(first)
            assert (shop.prices(products), shop.computed) == ([1, 0, 0], {first})

        graph.change(340, "invalidate")
        assert page() == 342


def test_running_computation_is_not_stale_after_the_edges_of_its_inputs_have_expired():
    clock = ManualClock()
    with Cache(1, node_capacity="2MiB", clock=clock) as cache:
        shop = Shop(cache)
        graph = Graph(cache, tree(341))

        def slow_page():
            total = sum(map(graph.total, graph.children[0]))
            clock.advance(1000)
            contextvars.Context().run(shop.prices, range(20))
            return total

        assert cache.get_or_compute("page", slow_page, ttl=10**6) == 340
        graph.change(340, "invalidate")
        assert cache.get_or_compute("page", slow_page, ttl=10**6) == 341


def test_clear_frees_the_edges_of_earlier_results():
    with Cache(1) as cache:

        @cache.memoize(ttl=600)
        def balance(account, day):
            return 1 + (day and balance(account, day - 1))

        for account in range(12):
            cache.clear()
            assert [balance(account, day) for day in range(730)][-1] == 730
            balance.invalidate(account, 729)
            assert balance.key_for(account, 728) in cache


def test_restored_clear_of_a_tag_reaches_the_top_of_a_large_recursion(cache, tmp_path):
    graph = Graph(cache, tree(341), ["tagged"])
    graph.total(0)
    graph.stock[340] += 1
    with Cache(1) as other:
        other.clear_tag("node:340")
        other.save(tmp_path / "snapshot")

    cache.restore(tmp_path / "snapshot")
    assert graph.total(0) == 342


def test_longer_ttl_of_a_tag_invalidates_no_recursion(cache):
    graph = Graph(cache, tree(341), ["tagged"])
    graph.total(0)
    cache.set("lasting", 1, ttl=10**7, tags=["node:340"])
    cache.get_or_compute("forever", int, ttl=None, tags=["node:339"])
    assert (graph.total(0), graph.runs) == (341, 341)


def test_large_recursion_survives_writes_to_other_keys_and_tags(cache):
    graph = Graph(cache, tree(341), ["tagged"])
    graph.total(0)
    cache.set("other(1)", 1)
    cache.clear_tag("user:1")
    cache.get_or_compute("new", int, ttl=60, tags=["node:new"])
    assert (graph.total(0), graph.runs) == (341, 341)


def test_refreshed_top_of_a_large_recursion_is_stored_and_still_depends_on_its_leaves(cache):
    graph = Graph(cache, tree(341))
    cache.get_or_compute("page", lambda: graph.total(0), ttl=60)

    graph.change(0, "refresh")
    assert (graph.functions["plain"].peek(0), "page" in cache) == (342, False)
    graph.change(340, "invalidate")
    assert graph.total(0) == 343


@pytest.mark.parametrize(("kind", "way"), [("plain", "invalidate"), ("by_key", "delete"), ("tagged", "clear_tag")])
def test_invalidation_before_the_stamps_are_bundled_is_not_lost(cache, kind, way):
    nodes = 2600 if kind == "by_key" else 200
    graph = Graph(cache, [range(1, nodes), *[()] * (nodes - 1)], [kind])
    graph.after_read = lambda node: node == 50 and graph.change(1, way)
    assert [graph.total(0), graph.total(0)] == [nodes, nodes + 1]


def test_top_of_a_recursion_that_overflows_the_cache_is_stored_and_invalidated():
    with Cache(1, node_capacity="256KiB") as cache:
        graph = Graph(cache, tree(8000))
        assert graph.total(0) == graph.total(0) == graph.runs == 8000
        graph.functions["plain"].invalidate(7999)
        assert graph.functions["plain"].key_for(0) not in cache


@pytest.mark.parametrize("kind", ["plain", "namespace", "tagged", "unlike_tags", "by_key"])
def test_stamps_do_not_evict_the_results_that_a_recursion_needs_in_a_full_cache(kind):
    rng = random.Random(13)
    with Cache(1, node_capacity="128KiB") as cache:
        graph = Graph(cache, random_graph(rng), [kind])
        cache.put_many({f"filler:{number}": rng.randbytes(1000) for number in range(300)})

        def check_runs(_):
            assert graph.runs <= len(graph.stock)

        graph.after_read = check_runs
        for _ in range(2):
            graph.runs = 0
            assert graph.total(0) == graph.total(0) == graph.expected()[0]
            graph.change(len(graph.stock) - 1, "invalidate")


@pytest.mark.parametrize("way", ["invalidate", "invalidate_all"])
@pytest.mark.parametrize("nodes", [40, 150])
@pytest.mark.parametrize("kinds", [["plain"], ["by_key"], ["plain", "ttl_function"]], ids=str)
def test_invalidations_during_a_recursion_do_not_make_it_exponential(cache, kinds, nodes, way):
    graph = Graph(cache, chain(nodes), kinds)

    def disturb(_):
        # The outermost call of each function keeps its own results.
        assert graph.runs < 1000 * len(kinds)
        graph.change(nodes - 1, way)

    def page():
        graph.after_read = disturb
        graph.total(0)
        # The results that were kept for that call must not serve the next one.
        graph.after_read = lambda _: None
        return graph.total(0)

    assert cache.memoize(ttl=60, key=lambda: "page")(page)() == graph.expected()[0]


def test_disturbed_table_computes_each_cell_at_most_twice(cache):
    runs = []

    @cache.memoize(ttl=600, ignore=["runs"])
    def paths(x, y):
        runs.append((x, y))
        assert len(runs) <= 2 * 31 * 31
        if len(runs) % 100 == 0:
            paths.invalidate(-1, -1)
        return paths(x - 1, y) + paths(x, y - 1) if x and y else 1

    assert paths(30, 30) == math.comb(60, 30)


@pytest.mark.parametrize("capacity", ["64MiB", "256KiB"])
@pytest.mark.parametrize("seed", seeds(20, everyday=2))
def test_random_call_graph_is_never_stale(seed, capacity):
    rng = random.Random(seed)
    with Cache(1, node_capacity=capacity) as cache:
        graph = Graph(cache, random_graph(rng), random_kinds(rng))
        for turn in range(6):
            cache.put_many({f"filler:{turn}:{number}": rng.randbytes(1000) for number in range(100)})
            for node in (rng.randrange(len(graph.stock)), 0):
                assert graph.total(node) == graph.expected()[node]
            graph.change_any(rng)
        assert (cache.stats().evictions > 0) == (capacity == "256KiB")


@pytest.mark.parametrize("capacity", ["64MiB", "256KiB"])
@pytest.mark.parametrize("seed", seeds(20, everyday=1))
def test_random_call_graph_is_never_stale_in_two_threads(seed, capacity):
    changing = threading.Lock()

    def work(rng):
        for _ in range(5):
            with changing:
                graph.change_any(rng)
                least = graph.expected()
            for node in (rng.randrange(len(least)), 0):
                # Stocks only grow.
                assert least[node] <= graph.total(node) <= graph.expected()[node]

    rng = random.Random(seed)
    with Cache(1, node_capacity=capacity) as cache, ThreadPoolExecutor(2) as pool:
        graph = Graph(cache, random_graph(rng), random_kinds(rng))
        list(pool.map(work, [rng, random.Random(-seed - 1)]))
        assert [graph.total(node) for node in reversed(range(len(graph.stock)))] == graph.expected()[::-1]


def test_waiter_does_not_take_a_result_that_a_disturbed_recursion_has_built_from_old_ones(cache):
    # The root uses the chain, the leaf 2, and then node 1, which uses the chain again.
    graph = Graph(cache, [[3, 2, 1], [3], [], *chain(120)[3:]])
    is_led = threading.Event()
    waiters = []

    def after_read(node):
        if node == 119 and not waiters:
            graph.change(119, "invalidate")
        elif node == 2:
            graph.change(119, "invalidate")
            pool.submit(graph.total, 1)
            wait_until(is_led.is_set)
            waiters.append(pool.submit(graph.total, 1))
            wait_until(lambda: cache.stats().compute_waits == 1)
        elif node == 1 and not is_led.is_set():
            # The recursion takes over from this leader, and so starts after the waiter has arrived.
            is_led.set()
            wait_until(lambda: cache.stats().compute_waits == 2)
            raise LookupError

    with ThreadPoolExecutor(2) as pool:
        graph.after_read = after_read
        graph.total(0)
        assert waiters[0].result() == graph.expected()[1]


def test_nested_hits_run_no_python_code_and_nested_misses_do_not_queue(cache):
    @cache.memoize(ttl=86_400, stale=60, tags=lambda n: [f"number:{n}"])
    def fibonacci(n):
        return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

    fibonacci(0)
    called = functions_called(lambda: fibonacci(150))
    assert called.count("Memoized._resume") == 150
    assert [name for name in called if name.startswith(("Waiting.", "Outcomes.", "Fills.", "Memoized._read"))] == []
    assert fibonacci.cache_info() == (149, 151)


@pytest.mark.parametrize("collect", [list, set, iter, lambda tags: [*tags, "long" * 100]])
def test_tag_function_runs_once_for_a_miss(cache, collect):
    calls = []
    double = cache.memoize(ttl=60, tags=lambda n: calls.append(n) or collect(["numbers"]))(lambda n: 2 * n)
    assert (double(1), double(1), calls) == (2, 2, [1])
    cache.clear_tag("numbers")
    assert double.key_for(1) not in cache


def test_computation_sees_its_own_deletes_after_an_inner_recursion_was_invalidated(cache):
    graph = Graph(cache, tree(200))

    def section(value):
        return cache.get_or_compute("section", lambda: cache.get_or_compute("row", lambda: value, ttl=60), ttl=60)

    def job():
        cache.get_or_compute("spoiled", lambda: (graph.total(0), graph.change(199, "invalidate")), ttl=60)
        for value in range(200):
            assert section(value) == value
            cache.delete("row")

    cache.get_or_compute("job", job, ttl=60)
