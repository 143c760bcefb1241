"""Ordinary options and arguments keep a call on its usual path, and give the results of the general one."""

import datetime
import enum
import gc
import uuid
import weakref
from dataclasses import dataclass, make_dataclass
from decimal import Decimal

import pytest

from distributed_consistent_cache import Cache
from support.helpers import functions_called
from support.styles import style_fixture  # noqa: F401 - a fixture


class Colour(enum.Enum):
    RED = 1


@dataclass(frozen=True)
class Point:
    x: int
    y: int


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        yield cache


def fewest_functions(call):
    """The least number of Python functions in five calls, each with a new key."""
    return min(len(functions_called(lambda number=number: call(f"key:{number}"))) for number in range(5))


@pytest.mark.parametrize(
    "options",
    [{"stale": 60}, {"refresh_ahead": 0.8}, {"jitter": 0.1}, {"ttl": datetime.timedelta(minutes=1)}, {"copy": False}],
    ids=str,
)
def test_miss_with_an_option_runs_few_python_functions(cache, options):
    assert fewest_functions(lambda key: cache.get_or_compute(key, int, **{"ttl": 60} | options)) <= 12
    assert 50 < cache.ttl("key:4") - options.get("stale", 0) <= 60


@pytest.mark.parametrize("is_in_namespace", [False, True])
@pytest.mark.parametrize(
    ("method", "args"), [("set", [1]), ("add", [1]), ("incr", []), ("touch", [60]), ("delete", [])]
)
def test_write_runs_few_python_functions(cache, method, args, is_in_namespace):
    place = cache.namespace("shop") if is_in_namespace else cache
    place.set("first", 1)
    assert fewest_functions(lambda key: getattr(place, method)(key, *args)) <= 10


@pytest.mark.parametrize("argument", [uuid.UUID(int=7), datetime.date(2026, 1, 2), Colour.RED, Decimal(1)], ids=repr)
def test_hit_with_a_simple_object_runs_few_python_functions(cache, argument):
    memoized = cache.memoize(ttl=60)(lambda argument: 1)
    assert fewest_functions(lambda _: memoized(argument)) <= 7


def test_invalid_option_is_refused_although_it_equals_a_valid_one(cache, style):
    view = style.of(cache)
    assert style.run(view.get_or_compute("first", int, ttl=1, inherit=True)) == 0

    for options in {"ttl": True, "inherit": True}, {"ttl": 1, "inherit": 1}:
        with pytest.raises(TypeError):
            style.run(view.get_or_compute("second", int, **options))


@pytest.mark.parametrize("seconds", [-20, -0.5, -float("inf"), datetime.timedelta(seconds=-1), Decimal(-1)], ids=repr)
def test_result_whose_ttl_function_returns_a_negative_time_is_not_stored(cache, style, seconds):
    token = style.of(cache).memoize(ttl=lambda _: seconds)(style.function(lambda: "token"))
    assert [style.run(token()), style.run(token())] == ["token", "token"]
    assert token.cache_info() == (0, 2)


def test_ttl_function_that_returns_more_than_a_float_holds_is_refused(cache):
    with pytest.raises(ValueError, match="ttl"):
        cache.memoize(ttl=lambda _: 10**400)(lambda: "token")()


def test_negative_ttl_of_zero_stores_all_but_none(cache, style):
    find = style.of(cache).memoize(ttl=60, negative_ttl=0)(style.function(lambda name: name or None))
    assert [style.run(find(name)) for name in ("", "", "ada", "ada")] == [None, None, "ada", "ada"]
    assert find.cache_info() == (1, 3)

    assert style.run(style.of(cache).get_or_compute("key", lambda: None, ttl=60, negative_ttl=0)) is None
    assert "key" not in cache


def test_key_follows_a_dataclass_that_changes(cache):
    key_for = cache.memoize(lambda argument: None).key_for
    row = make_dataclass("Row", ["x"])(1)
    row.y = 2
    assert key_for(row).endswith("Row(x=1))")

    # As IPython's autoreload does.
    type(row).__dataclass_fields__ = Point.__dataclass_fields__
    assert key_for(row).endswith("Row(x=1, y=2))")
    type(row).__cache_key__ = lambda _: "own"
    assert key_for(row).endswith("Row('own'))")


def test_key_follows_an_enum_that_gets_a_cache_key(cache):
    key_for = cache.memoize(lambda argument: None).key_for
    member = enum.Enum("Size", ["SMALL"]).SMALL
    assert "SMALL" in key_for(member)

    type(member).__cache_key__ = lambda _: "own"
    assert key_for(member).endswith("Size('own'))")


def test_class_of_an_argument_is_not_kept_alive(cache):
    key_for = cache.memoize(lambda argument: None).key_for
    classes = [make_dataclass("Row", ["x"]), type("Name", (str,), {})]
    assert len({key_for(cls("a")) for cls in classes}) == 2

    references = list(map(weakref.ref, classes))
    del classes
    gc.collect()
    assert [reference() for reference in references] == [None, None]


def test_counter_keeps_its_expiry_and_grows_beyond_64_bits(cache):
    assert cache.incr("count", 2**63 - 2, ttl=60) == 2**63 - 2
    assert [cache.incr("count", ttl=3600) for _ in range(3)] == [2**63 - 1, 2**63, 2**63 + 1]
    assert 50 < cache.ttl("count") <= 60.1


@pytest.mark.parametrize("value", [True, 1.0, "1", None])
def test_incr_refuses_a_value_that_is_no_int(cache, value):
    cache.set("count", value)
    with pytest.raises(TypeError, match="not int"):
        cache.incr("count")
    assert cache.get_value("count", "missing") == value


def test_write_in_a_namespace_follows_a_clear_and_extends_the_generation_key(cache):
    shop = cache.namespace("shop")
    assert shop.set("key", 1, 60)
    cache.namespace("shop").clear()
    assert shop.add("key", 2, 60)
    assert cache.namespace("shop").get_value("key") == 2

    assert shop.set("key", 3, 86_400)
    assert cache.ttl("dcc:namespace:shop") > 86_400
    assert shop.set("key", 4)
    assert cache.ttl("dcc:namespace:shop") is None


@pytest.mark.parametrize("length", [65_535, 65_536])
def test_rollback_discards_a_set_of_the_longest_key(cache, length):
    sa = pytest.importorskip("sqlalchemy")
    from distributed_consistent_cache.contrib.sqlalchemy import track_transactions

    engine = sa.create_engine("sqlite://")
    track_transactions(cache, engine)
    with engine.connect() as connection:
        connection.execute(sa.text("CREATE TABLE items (n)"))
        connection.execute(sa.text("INSERT INTO items VALUES (1)"))
        cache.set("k" * length, "uncommitted")
        connection.rollback()
    engine.dispose()
    assert cache.get_value("k" * length) is None
