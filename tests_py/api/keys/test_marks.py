"""Callers that differ have their own results, and an invalidation reaches them all."""

import dataclasses
import decimal
import functools
import threading
import tracemalloc

import attrs
import numpy as np
import pandas as pd
import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._keys.text import digest

prices = {}


def echo(*values): ...


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        yield cache


@dataclasses.dataclass
class Mail:
    host: str

    def log_in(self, user):
        self.user = user
        return self

    @functools.cached_property
    def address(self):
        return self.host


@pytest.mark.parametrize("padding", ["", "x" * 300, b"x" * 100_000], ids=["short", "hashed", "large"])
def test_attributes_of_a_dataclass_split_results_but_not_invalidations(cache, padding):
    inbox = cache.memoize(lambda mail, _: mail.user)
    ada, bob = Mail("a").log_in("ada"), Mail("a").log_in("bob")
    assert [inbox(mail, padding) for mail in (ada, bob)] == ["ada", "bob"]
    assert ada.address
    assert (inbox(ada, padding), inbox.cache_info()) == ("ada", (1, 2))

    inbox.invalidate(Mail("a"), padding)
    assert (inbox(ada, padding), inbox(bob, padding), inbox.cache_info()) == ("ada", "bob", (1, 4))


class Session:
    __slots__ = ("user",)


@dataclasses.dataclass
class SlottedMail(Session):
    host: str


@attrs.define
class AttrsMail(Session):
    host: str


class Query(str): ...


class Money(decimal.Decimal): ...


@pytest.mark.parametrize("cls", [SlottedMail, AttrsMail, Query, Money])
def test_slots_and_attributes_of_a_subclass_split_results(cache, cls):
    owner = cache.memoize(lambda value: value.user)
    ada, bob = cls("1"), cls("1")
    ada.user, bob.user = "ada", "bob"
    assert [owner(value) for value in (ada, bob, ada)] == ["ada", "bob", "ada"]
    assert owner.cache_info() == (1, 2)


def test_attribute_without_a_key_stands_for_its_object(cache):
    session = cache.memoize(lambda mail: id(mail.user))
    mails = [Mail("a").log_in(threading.Event()) for _ in range(2)]
    assert [session(mail) for mail in mails * 2] == [id(mail.user) for mail in mails * 2]
    assert session.cache_info() == (2, 2)


@pytest.mark.parametrize("product", ["tea", "tea" * 100], ids=["short", "hashed"])
@pytest.mark.parametrize("is_bound", [False, True])
@pytest.mark.parametrize("is_all", [False, True])
def test_invalidation_of_a_method_reaches_other_instances_on_servers(connect, start_server, product, is_bound, is_all):
    cache = connect(start_server().url)

    class Catalog:
        def price(self, product):
            return prices[product]

    if not is_bound:
        Catalog.price = cache.memoize(ttl=60)(Catalog.price)
    methods = [Catalog().price for _ in range(2)]
    mine, theirs = [cache.memoize(ttl=60)(method) for method in methods] if is_bound else methods

    prices[product] = 3
    assert theirs(product) == 3
    prices[product] = 4
    assert (theirs(product), mine(product)) == (3, 4)
    mine.invalidate_all() if is_all else mine.invalidate(product)
    assert theirs(product) == 4


def test_row_with_an_unsaved_change_has_its_own_result(run_program):
    run_program("""
    import django
    from django.conf import settings
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
    django.setup()
    from django.db import connection, models
    from distributed_consistent_cache import Cache

    cache = Cache(nodes=1)

    class Product(models.Model):
        discount = models.IntegerField(default=0)
        image = models.FileField(default="tea.png")

        class Meta:
            app_label = "shop"

        @cache.memoize
        def price(self):
            return 100 - self.discount

    with connection.schema_editor() as editor:
        editor.create_model(Product)
    Product.objects.create()

    preview, stored = Product.objects.get(), Product.objects.get()
    preview.discount = 90
    assert stored.image.name
    assert (preview.price(), stored.price(), Product.objects.get().price()) == (10, 100, 100)
    assert Product.price.cache_info() == (1, 2)

    preview.price.invalidate()
    assert (stored.price(), Product.price.cache_info()) == (100, (1, 3))

    def captured(row):
        return cache.memoize(lambda: row.discount)

    assert (captured(preview)(), captured(stored)()) == (90, 0)

    stored._coupon = 5
    coupon = cache.memoize(lambda row: getattr(row, "_coupon", 0))
    assert (coupon(stored), coupon(Product.objects.get())) == (5, 0)
    """)


def test_calendars_and_opening_hours_are_part_of_a_key(cache):
    offsets = [
        pd.offsets.CustomBusinessDay(holidays=["2024-07-04"]),
        pd.offsets.CustomBusinessDay(holidays=["2024-08-26"]),
        pd.offsets.CustomBusinessDay(weekmask="Mon Tue"),
        pd.offsets.BusinessHour(end="17:00"),
        pd.offsets.BusinessHour(end="18:00"),
    ]
    indexes = [pd.date_range("2024-07-01 10:00", periods=1, freq=offset) for offset in offsets]
    assert len({cache.memoize(echo).key_for(index) for index in indexes}) == 5


def test_unused_levels_flags_and_metadata_are_part_of_a_key(cache):
    sliced = pd.MultiIndex.from_product([["a", "b"], [1]])[:1]
    values = [
        sliced,
        sliced.remove_unused_levels(),
        pd.Series([1]),
        pd.Series([1]).set_flags(allows_duplicate_labels=False),
        *(np.zeros(1, np.dtype(float, metadata={"unit": unit})) for unit in ("m", "km")),
    ]
    count = cache.memoize(lambda _: 1)
    assert (sum(map(count, values * 2)), count.cache_info()) == (12, (6, 6))


def test_arrow_dictionaries_and_nanoseconds_are_part_of_a_key(cache):
    pa = pytest.importorskip("pyarrow")
    arrays = [
        pa.DictionaryArray.from_arrays([0], ["a"]),
        pa.DictionaryArray.from_arrays([0], ["a", "b"]),
        pa.DictionaryArray.from_arrays([1], ["b", "a"]),
        *(pa.array([number, None], pa.time64("ns")) for number in (1000, 1001)),
        *(pa.array([{"at": number}, None], pa.struct({"at": pa.timestamp("ns")})) for number in (1000, 1001)),
    ]
    assert len({cache.memoize(echo).key_for(pd.Series(pd.arrays.ArrowExtensionArray(array))) for array in arrays}) == 7


def test_column_of_an_unknown_type_is_refused(cache):
    class Metres(pd.Float64Dtype):
        pass

    class Lengths(pd.arrays.FloatingArray):
        dtype = Metres()

    plain = pd.array([1.5])
    with pytest.raises(TypeError, match="unknown type"):
        cache.memoize(echo)(pd.Series(Lengths(plain.to_numpy(float), plain.isna())))


@pytest.mark.parametrize("text", ["a", "'", '"', "'\"\\\n\0é"])
@pytest.mark.parametrize("kind", [str, str.encode, lambda text: bytearray(text.encode())])
def test_large_argument_has_the_key_of_earlier_releases(cache, kind, text):
    value = kind("x" * 70_000 + text * 70_000)
    key = cache.memoize(echo).key_for(1, value, [2, value], (value,))
    assert key == f"{__name__}.echo(#{digest(f'*1, *{value!r}, *[2, {value!r}], *({value!r},)')})"


@pytest.mark.parametrize(
    "wrap", [bytes, lambda data: [data], lambda data: {"file": data}], ids=["bytes", "list", "dict"]
)
def test_large_argument_is_not_copied(cache, wrap):
    argument = wrap(bytes(10_000_000))
    tracemalloc.start()
    try:
        cache.memoize(echo)(argument)
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


def test_large_text_in_a_dict_is_not_copied(cache):
    argument = {"file": "x" * 20_000_000}
    tracemalloc.start()
    try:
        key = cache.memoize(echo).key_for(argument)
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()
    assert key == f"{__name__}.echo(*{{'file': #{digest(repr(argument['file']))}}})"
