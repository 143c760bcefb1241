"""Which arguments of a memoized function are one call, and which are refused."""

import asyncio
import datetime
import decimal
import functools
import inspect
import subprocess
import sys
import textwrap
from dataclasses import dataclass

import attrs
import numpy as np
import pandas as pd
import pydantic
import pytest

from distributed_consistent_cache import Cache


def echo(value, limit=10):
    return value


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        yield cache


@pytest.fixture
def key_for(cache):
    return cache.memoize(echo).key_for


@dataclass
class Box:
    content: object


class Query(pydantic.BaseModel, extra="allow"):
    text: object
    _token: int = 0


@attrs.define
class Point:
    x: int


class Day(datetime.date):
    pass


def with_token(token):
    query = Query(text="a")
    query._token = token
    return query


def test_keys_of_module_functions_are_those_of_earlier_releases(cache):
    key_for = cache.memoize(textwrap.indent).key_for
    expected = {
        "1": 1,
        "[1.5, (None,), {'a': b'x', 'b': set(1, 2)}]": [1.5, (None,), {"b": {2, 1}, "a": b"x"}],
        "datetime.date(2026, 1, 2)": datetime.date(2026, 1, 2),
        "Decimal('1.10')": decimal.Decimal("1.10"),
        "slice(1, 2, None)": slice(1, 2),
        f"{__name__}.Box(content=[1])": Box([1]),
        "textwrap.dedent": textwrap.dedent,
        "builtins.int": int,
    }
    assert [key_for(value, "") for value in expected.values()] == [
        f"textwrap.indent({text}, '', None)" for text in expected
    ]
    assert key_for([list(range(100_000))], "") == "textwrap.indent(#a4754edfeb999453cd61a674c4968cf3)"


KINDS = {
    "pydantic": lambda n: Query(text=[Query(text=n)]),
    "pydantic extra": lambda n: Query(text="a", other=n),
    "pydantic private": with_token,
    "pydantic secret": lambda n: pydantic.SecretStr(str(n)),
    "pydantic URL": lambda n: pydantic.HttpUrl(f"https://example.com/{n}"),
    "attrs": Point,
    "date subclass": lambda n: Day(2026, 1, 1 + n),
    "nanoseconds": pd.Timestamp,
    "time zone": lambda n: pd.Timestamp("2026-01-01", tz=["Europe/Oslo", "Europe/Rome"][n]),
    "duration": pd.Timedelta,
    "array values": lambda n: np.arange(5000) == 2500 + n,
    "array dtype": lambda n: np.zeros(2, ["int64", "float64"][n]),
    "array shape": lambda n: np.zeros([(2, 3), (3, 2)][n]),
    "array transposed": lambda n: np.arange(4).reshape(2, 2).transpose([(0, 1), (1, 0)][n]),
    "object array": lambda n: np.array([[n], "a"], dtype=object),
    "string array": lambda n: np.array(["a" * 50 + str(n)], dtype="T"),
    "structured array": lambda n: np.array([(1, n)], dtype=[("a", "i1"), ("b", "O")]),
    "masked array": lambda n: np.ma.array([1, 2], mask=[n, 0]),
    "frame values": lambda n: pd.DataFrame({"a": ["x", None], "b": [1, n]}),
    "frame columns": lambda n: pd.DataFrame({f"c{n}": [1]}),
    "frame index": lambda n: pd.DataFrame({"a": [1]}, index=pd.MultiIndex.from_tuples([("x", n)], names=[1, 0])),
    "frame objects": lambda n: pd.DataFrame({"a": [[1, "1"][n], [2]]}),
    "series name": lambda n: pd.Series([1], name=n),
    "series dtype": lambda n: pd.Series([1], dtype=["Int64", "int64"][n]),
    "series with NA": lambda n: pd.Series([2**60 + n, None], dtype="Int64"),
    "series zone": lambda n: pd.Series(pd.date_range("2026", periods=2, tz=["UTC", "Europe/London"][n])),
    "categories": lambda n: pd.Series(pd.Categorical(["a"], categories=["a", f"b{n}"])),
    "intervals": lambda n: pd.Series(pd.cut([1, 5 + n], 2)),
    "periods": lambda n: pd.period_range("2026", periods=1 + n, freq="M"),
    "partial": lambda n: functools.partial(echo, limit=n),
    "huge int": lambda n: 10**5000 + n,
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_equal_arguments_have_the_same_key(key_for, make):
    assert key_for(make(0)) == key_for(make(0)) != key_for(make(1))


class Filter(pydantic.BaseModel):
    owner: str | None = None
    page: object = 1
    tags: list[str] = pydantic.Field(default_factory=list)


class Search(pydantic.BaseModel):
    where: Filter = Filter()
    seed: int = pydantic.Field(default_factory=lambda: 4)


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        *((Filter, given) for given in ({"owner": None}, {"page": 1}, {"page": np.int64(1)}, {"tags": []})),
        *((Search, given) for given in ({"where": Filter()}, {"where": Filter(owner=None)}, {"seed": 4})),
    ],
)
def test_a_pydantic_field_that_is_set_to_its_default_differs_from_an_unset_one(key_for, kind, given):
    assert key_for([kind()]) == key_for([kind()]) != key_for([kind(**given)]) == key_for([kind(**given)])


def test_a_pydantic_field_that_is_changed_in_place_is_still_unset(key_for):
    changed = Filter()
    changed.tags.append("a")
    assert len({key_for(changed), key_for(Filter(tags=["a"])), key_for(Filter())}) == 3


def test_other_pydantic_models_have_the_keys_of_earlier_releases(key_for):
    assert [key_for(model).partition("Filter")[2] for model in (Filter(), Filter(owner="ada", tags=["a"]))] == [
        "(({'owner': None, 'page': 1, 'tags': []}, None, None,)), 10)",
        "(({'owner': 'ada', 'page': 1, 'tags': ['a']}, None, None,)), 10)",
    ]
    assert key_for(Filter(page=np.arange(3))) == key_for(Filter(page=np.arange(3)))


def test_memory_layout_of_an_array_does_not_matter(key_for):
    array = np.arange(12).reshape(3, 4)
    assert key_for(array) == key_for(np.asfortranarray(array))
    assert key_for(array[:, ::2]) == key_for(array[:, ::2].copy())


def test_secrets_are_not_readable_in_a_key(key_for):
    assert "hunter2" not in key_for(pydantic.SecretStr("hunter2"))


@pytest.mark.parametrize(
    ("args", "kwargs", "name"),
    [((object(),), {}, "first"), ((1, [object()]), {}, "rest"), ((1,), {"session": object()}, "session")],
)
def test_error_names_the_parameter_and_three_fixes(cache, args, kwargs, name):
    function = cache.memoize(lambda first, *rest, **others: None)
    with pytest.raises(TypeError, match=rf"argument '{name}'.*__cache_key__.*key=.*ignore=\['{name}'\]"):
        function(*args, **kwargs)


def test_cycles_and_deep_nesting_are_refused(key_for):
    cycle = Box(None)
    cycle.content = {"boxes": [cycle]}
    with pytest.raises(TypeError, match=r"contains itself.*'value'"):
        key_for(cycle)
    for wrap in (lambda inner: [inner], lambda inner: {1: inner}, Box, Point):
        with pytest.raises(TypeError, match=r"nested.*'value'"):
            key_for(functools.reduce(lambda inner, _, wrap=wrap: wrap(inner), range(2000), 0))


def test_shared_parts_are_visited_once(key_for):
    def doubled(leaf):
        return functools.reduce(lambda inner, _: [inner, inner], range(100), leaf)

    assert key_for(doubled(0)) == key_for(doubled(0)) != key_for(doubled(1))
    assert key_for(["a" * 10**6] * 10**5) != key_for(["b" * 10**6] * 10**5)
    assert key_for([[1]] * 2) == key_for([[1], [1]])


def test_ignored_arguments_are_left_out(cache):
    @cache.memoize(ttl=60, ignore=["session", "log"])
    def load(session, number, **others):
        return number

    assert [load(object(), 1), load(number=1, session=object(), log=object()), load(None, 2)] == [1, 1, 2]
    assert (load.cache_info(), load.invalidate(None, 1)) == ((1, 2), True)
    with pytest.raises(ValueError, match=r"'sesion'.*\(value, limit\)"):
        cache.memoize(ignore="sesion")(echo)
    with pytest.raises(TypeError, match="must be names"):
        cache.memoize(ignore=[0])


def test_methods_of_pydantic_models_are_shared_by_equal_models(cache):
    class Basket(pydantic.BaseModel):
        items: int

        @cache.memoize
        def total(self):
            return self.items * 2

        @cache.memoize
        async def load(self):
            return self.items

    assert [Basket(items=n).total() for n in (1, 1, 2)] == [2, 2, 4]
    assert Basket.total.cache_info() == (1, 2)
    assert asyncio.run(Basket(items=3).load()) == 3
    assert inspect.iscoroutinefunction(Basket.load)
    assert inspect.iscoroutinefunction(Basket(items=1).load)
    assert not inspect.iscoroutinefunction(Basket.total)
    assert inspect.iscoroutinefunction(cache.memoize(asyncio.sleep))


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are lazy from Python 3.14")
def test_annotations_may_use_undefined_names(cache):
    names = {"cache": cache}
    exec("@cache.memoize\ndef price(number: Missing) -> Missing: return number", names)
    assert names["price"](1) == 1


DJANGO = """
import sys
from distributed_consistent_cache import Cache

cache = Cache(nodes=1)
echo = cache.memoize(lambda value: 0)
try:
    echo(object())
except TypeError:
    assert not {"attr", "django", "numpy", "pandas", "pydantic"} & sys.modules.keys()

import django, pytest
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
from django.db import connection, models
from django.utils.functional import SimpleLazyObject

class Order(models.Model):
    amount = models.IntegerField()

    class Meta:
        app_label = "shop"

    @cache.memoize
    def total(self):
        return self.amount * 2

with connection.schema_editor() as editor:
    editor.create_model(Order)
first, second = Order.objects.create(amount=5), Order.objects.create(amount=7)
assert [Order.objects.get(pk=pk).total() for pk in (1, 2, 1, 2)] == [10, 14, 10, 14]
assert Order.total.cache_info() == (2, 2)
assert [Order(amount=1).total(), Order(amount=2).total(), Order(pk=1, amount=3).total()] == [2, 4, 6]
assert echo.key_for(SimpleLazyObject(Order.objects.first)) == echo.key_for(first) != echo.key_for(second)
with pytest.raises(TypeError, match="an unsaved"):
    echo(Order(amount=1))
with pytest.raises(TypeError, match="QuerySet"):
    echo(Order.objects.all())
"""


def test_django_models_are_keyed_by_row_and_no_library_is_imported():
    run = subprocess.run([sys.executable, "-c", DJANGO], capture_output=True, text=True, timeout=120, check=False)
    assert run.returncode == 0, run.stderr
