"""Closures over different objects share no results, in one process or across workers, but do share invalidations."""

import contextlib
import functools
import gc
import io
import itertools
import logging
import threading
import uuid
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.connecting import open_cache

PRICES = {}


class Client:
    def __init__(self, cache, region, connection=None, **options):
        @cache.memoize(ttl=600, **options)
        def price(product):
            return self.settings["region"], PRICES[product]()

        self.price = price
        self.settings = {"region": region}
        self.parts = [cache, connection, threading.Lock(), logging.getLogger("shop")]


@pytest.fixture(autouse=True)
def _prices():
    PRICES["tea"] = lambda: 1


@pytest.fixture(params=[1, 3], ids=["server", "fleet"])
def worker(request):
    """Returns the cache of one more worker."""
    urls = [server.url for server in servers.three()[: request.param]]
    prefix = f"{uuid.uuid4().hex}:"
    with contextlib.ExitStack() as stack:
        yield lambda: stack.enter_context(open_cache(urls, prefix=prefix, near=None))


def test_short_lived_clients_get_their_own_results():
    cache = Cache(nodes=1)
    assert [Client(cache, region).price("tea")[0] for region in range(50)] == list(range(50))


def test_clients_stay_apart_if_they_differ_only_after_their_first_call(caplog):
    cache = Cache(nodes=1)
    clients = [Client(cache, None) for _ in range(3)]
    for region, client in enumerate(clients):
        client.price.key_for("tea")
        client.settings["region"] = region

    assert [client.price("tea")[0] for client in clients] == [0, 1, 2]
    (message,) = caplog.messages
    assert "ignore=['self']" in message


def price_in(cache, settings):
    return cache.memoize(ttl=600)(lambda product: (settings["region"], PRICES[product]()))


@pytest.mark.parametrize(
    "closure",
    [lambda cache, region: Client(cache, region).price, lambda cache, region: price_in(cache, {"region": region})],
    ids=["object", "data"],
)
@pytest.mark.parametrize("is_used_before", [False, True])
def test_closure_gets_no_result_of_another_from_a_snapshot(closure, is_used_before, tmp_path):
    saved = Cache(nodes=1)
    closure(saved, "eu")("tea")
    saved.save(tmp_path / "snapshot")

    restored = Cache(nodes=1)
    price = closure(restored, "us")
    if is_used_before:
        price.key_for("tea")
    restored.restore(tmp_path / "snapshot")

    assert [price("tea"), price("tea"), closure(restored, "eu")("tea")] == [("us", 1), ("us", 1), ("eu", 1)]
    assert price.cache_info().hits == 1


def test_captured_object_is_not_kept_alive():
    cache = Cache(nodes=1)
    client = Client(cache, "eu")
    client.price("tea")
    reference = weakref.ref(client)
    del client.price, client
    assert reference() is None


def test_workers_share_the_results_of_equal_data_in_any_order(worker):
    def price_with(cache, settings):
        return cache.memoize(ttl=600)(lambda product: (settings["region"], PRICES[product]()))

    for regions, hits in ((["eu", "us"], 0), (["us", "eu"], 1)):
        cache = worker()
        for region in regions:
            price = price_with(cache, {"region": region})
            assert (price("tea"), price.cache_info().hits) == ((region, 1), hits)


def test_clients_of_two_workers_stay_apart_if_they_differ_only_after_their_first_call(worker):
    for region in ("eu", "us"):
        client = Client(worker(), None)
        client.price.key_for("tea")
        client.settings["region"] = region
        assert client.price("tea") == (region, 1)


def test_counters_of_two_workers_stay_apart(worker):
    def first_of(numbers):
        return worker().memoize(ttl=600)(lambda: next(numbers))()

    assert [first_of(itertools.count(start)) for start in (1, 100)] == [1, 100]


def labelled(label):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(product):
            return label, function(product)

        return wrapper

    return decorate


def list_price(product):
    return PRICES[product]()


@labelled(io.BytesIO())
def decorated_price(product):
    return PRICES[product]()


@pytest.mark.parametrize("labels", [("eu", "us"), (["eu"], ["us"])], ids=["values", "objects"])
def test_wrappers_of_a_module_function_stay_apart_across_workers(worker, labels):
    first, second = (worker().memoize(ttl=600)(labelled(label)(list_price)) for label in labels)
    assert (first("tea")[0], second("tea")[0]) == labels

    PRICES["tea"] = lambda: 2
    second.invalidate("tea")
    assert first("tea") == (labels[0], 2)


class Labelled:
    """A decorator whose setting is in no closure."""

    def __init__(self, label, function):
        functools.update_wrapper(self, function)
        self.label = label

    def __call__(self, product):
        return self.label, self.__wrapped__(product)


@pytest.mark.parametrize(
    "wrap", [lambda price: price, lambda price: lambda product: price(product.strip())], ids=["memoized", "captured"]
)
def test_instances_of_a_decorator_class_stay_apart_across_workers(worker, wrap):
    prices = [worker().memoize(ttl=600)(wrap(Labelled(label, list_price))) for label in ("eu", "us")]
    assert [price("tea") for price in prices] == [("eu", 1), ("us", 1)]


@functools.partial(Labelled, "eu")
def labelled_price(product):
    return PRICES[product]()


def test_decorator_class_of_a_definition_does_not_change_its_key(worker):
    cache = worker()
    cache.memoize(labelled_price)("tea")
    assert f"{__name__}.labelled_price('tea')" in cache


def test_decorators_of_a_definition_do_not_change_its_key(worker):
    def logged(function):
        return functools.wraps(function)(lambda product: function(product.strip()))

    for function in (decorated_price, logged(decorated_price)):
        assert worker().memoize(function).key_for("tea") == f"{__name__}.decorated_price('tea')"


@pytest.mark.parametrize(("ignore", "hits"), [([], 0), (["self"], 1)])
def test_clients_with_a_connection_share_results_only_with_ignore(worker, ignore, hits):
    first, second = (Client(worker(), "eu", io.BytesIO(), ignore=ignore).price for _ in range(2))
    first("tea")
    second("tea")
    assert second.cache_info().hits == hits


INVALIDATIONS = {
    "invalidate": lambda price: price.invalidate("tea"),
    "invalidate_all": lambda price: price.invalidate_all(),
    "refresh": lambda price: price.refresh("tea"),
    "prime": lambda price: price.prime(("eu", 2), "tea"),
}


# A closure with `ignore` has the keys of release 0.4.0.
@pytest.mark.parametrize("ignores", [([], []), (["self"], []), ([], ["self"])], ids=["none", "reader", "writer"])
@pytest.mark.parametrize("invalidate", INVALIDATIONS.values(), ids=INVALIDATIONS)
def test_invalidation_reaches_the_closure_of_another_worker(worker, invalidate, ignores):
    reader, writer = (
        Client(worker().namespace("shop"), "eu", io.BytesIO(), ignore=ignore, inherit=False).price for ignore in ignores
    )
    reader("tea")
    PRICES["tea"] = lambda: 2
    assert reader("tea") == ("eu", 1)

    invalidate(writer)
    assert reader("tea") == ("eu", 2)


@pytest.mark.parametrize("writer", range(3))
@pytest.mark.parametrize("invalidate", INVALIDATIONS.values(), ids=INVALIDATIONS)
def test_invalidation_reaches_the_other_closures_of_an_in_process_cache(invalidate, writer):
    cache = Cache(nodes=3)
    prices = [Client(cache, "eu").price for _ in range(3)]
    assert [price("tea") for price in prices] == [("eu", 1)] * 3
    PRICES["tea"] = lambda: 2
    assert [price("tea") for price in prices] == [("eu", 1)] * 3

    invalidate(prices[writer])
    assert [price("tea") for price in reversed(prices)] == [("eu", 2)] * 3

    PRICES["tea"] = lambda: 3
    assert [price("tea") for price in prices] == [("eu", 2)] * 3


def test_key_of_each_closure_holds_its_result_in_the_process():
    cache = Cache(nodes=1)
    for region in ("eu", "us"):
        price = Client(cache, region).price
        price("tea")
        assert cache.get(price.key_for("tea"))[0] == (region, 1)


@pytest.mark.parametrize("ignore", [[], ["settings"]])
def test_key_for_warns_once_if_its_key_holds_no_result(worker, caplog, ignore):
    cache = worker()

    def price_with(settings):
        return cache.memoize(ttl=600, ignore=ignore)(lambda product: (settings["region"], product))

    for _ in range(2):
        price = price_with({"region": "eu"})
        price("tea")
        assert (price.key_for("tea") in cache) is bool(ignore)

    assert sum("holds no result" in message for message in caplog.messages) == (0 if ignore else 1)


KEY_WRITES = {
    "delete": lambda cache, key: cache.delete(key),
    "remove": lambda cache, key: cache.remove(key),
    "remove_many": lambda cache, key: cache.remove_many([key]),
    "pop": lambda cache, key: cache.pop(key, None),
    "set": lambda cache, key: cache.set(key, ("eu", 2), ttl=600),
}


@pytest.mark.parametrize("write", KEY_WRITES.values(), ids=KEY_WRITES)
def test_write_to_the_key_of_a_call_reaches_the_closures_of_all_workers(worker, write):
    cache = worker()
    prices = [Client(own, "eu").price for own in (cache, worker())]
    key = prices[0].key_for("tea")
    assert [price("tea") for price in prices] == [("eu", 1)] * 2
    PRICES["tea"] = lambda: 2
    assert [price("tea") for price in prices] == [("eu", 1)] * 2

    write(cache, key)
    assert [price("tea") for price in prices] == [("eu", 2)] * 2


def test_function_that_is_memoized_again_keeps_its_results(worker):
    calls = []

    def count():
        calls.append(count)
        return len(calls)

    assert [worker().memoize(ttl=600)(count)() for _ in range(2)] == [1, 1]


def test_function_that_its_captured_list_refers_to_is_not_kept_alive():
    def memoize_with(functions):
        functions.append(lambda: len(functions))
        Cache(nodes=1).memoize(ttl=600)(functions[0])()
        return weakref.ref(functions[0])

    reference = memoize_with([])
    gc.collect()
    assert reference() is None


def test_refresh_and_prime_replace_the_result(worker):
    price = Client(worker(), "eu").price
    price("tea")
    PRICES["tea"] = lambda: 2

    assert price.refresh("tea") == price.peek("tea") == ("eu", 2)
    assert price.prime("primed", "tea")
    assert price.peek("tea") == "primed"


def test_running_computation_loses_to_the_invalidation_of_another_closure(worker):
    reader, writer = (Client(worker(), "eu", io.BytesIO()).price for _ in range(2))
    PRICES["tea"] = lambda: writer.invalidate("tea")
    reader("tea")

    PRICES["tea"] = lambda: 2
    assert reader("tea") == ("eu", 2)


@pytest.mark.parametrize("is_invalidated", [False, True])
def test_result_of_a_transaction_loses_to_the_invalidation_of_another_closure(worker, is_invalidated):
    cache = worker()
    engine = sqlalchemy.create_engine("sqlite://")
    track_transactions(cache, engine)
    reader, writer = (Client(cache, "eu", io.BytesIO()).price for _ in range(2))

    with engine.begin() as connection, ThreadPoolExecutor(1) as pool:
        connection.exec_driver_sql("SELECT 1")
        if is_invalidated:
            pool.submit(writer.invalidate, "tea").result()
        reader("tea")

    engine.dispose()
    reader("tea")
    assert reader.cache_info().hits == (0 if is_invalidated else 1)


@pytest.mark.parametrize("ignore", [[], ["self"]], ids=["closure", "shared"])
@pytest.mark.parametrize("is_invalidated", [False, True])
def test_prime_in_a_transaction_is_stored_unless_another_worker_has_invalidated(worker, is_invalidated, ignore):
    cache = worker()
    engine = sqlalchemy.create_engine("sqlite://")
    track_transactions(cache, engine)
    own = Client(cache, "eu").price
    other = Client(worker(), "us", ignore=ignore).price
    own("tea")
    other("tea")
    PRICES["tea"] = lambda: 2

    with engine.begin() as connection, ThreadPoolExecutor(1) as pool:
        connection.exec_driver_sql("SELECT 1")
        if is_invalidated:
            pool.submit(Client(cache, "us").price.invalidate, "tea").result()
        assert own.prime("primed", "tea") is not is_invalidated

    engine.dispose()
    assert own("tea") == (("eu", 2) if is_invalidated else "primed")
    assert other("tea") == ("us", 2)
