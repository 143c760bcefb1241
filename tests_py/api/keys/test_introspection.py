"""A memoized callable looks like its function to `typing`, `inspect`, `singledispatch` and pydantic."""

import asyncio
import functools
import inspect
import sys
import typing
from unittest import mock

import pydantic
import pytest

from distributed_consistent_cache import Cache, Memoized

SOURCE = """
@memoize
{kind} function(number: {hint}, unit: str = "kg") -> float:
    return number / 2

class Shop:
    @memoize
    {kind} method(self, number: {hint}, unit: str = "kg") -> float:
        return number / 2

    @classmethod
    @memoize
    {kind} inner_class(cls, number: {hint}, unit: str = "kg") -> float:
        return number / 2

    @memoize
    @classmethod
    {kind} outer_class(cls, number: {hint}, unit: str = "kg") -> float:
        return number / 2

    @staticmethod
    @memoize
    {kind} inner_static(number: {hint}, unit: str = "kg") -> float:
        return number / 2

    @memoize
    @staticmethod
    {kind} outer_static(number: {hint}, unit: str = "kg") -> float:
        return number / 2
"""
BOUND = ["function", "Shop().method", "Shop.inner_class", "Shop.outer_class", "Shop.inner_static", "Shop.outer_static"]
# Their module gets `Later` after the functions. pydantic looks for it here instead.
Later = int
HINTS = ["int", "'Later'", *(["Later"] if sys.version_info >= (3, 14) else [])]


@pytest.fixture
def memoize():
    with Cache(nodes=1) as cache:
        yield cache.memoize(ttl=60)


def define(memoize, kind, hint):
    module = {"memoize": memoize, "__name__": __name__}
    exec(SOURCE.format(kind=kind, hint=hint), module)
    return module


def describe(function):
    wrapper = functools.wraps(function)(lambda: None)
    return (
        typing.get_type_hints(function),
        typing.get_type_hints(wrapper),
        function.__annotations__,
        inspect.get_annotations(function, eval_str=True),
        inspect.signature(function),
        inspect.signature(function, eval_str=True),
        inspect.getfullargspec(function),
        (inspect.isroutine(function), inspect.ismethod(function), inspect.iscoroutinefunction(function)),
        (function.__name__, function.__qualname__, function.__defaults__, function.__code__.co_varnames),
        pydantic.TypeAdapter(function).json_schema(),
    )


@pytest.mark.parametrize("hint", HINTS)
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_memoized_callable_is_described_like_its_function(memoize, kind, hint):
    memoized = define(memoize, kind, hint)
    plain = define(lambda function: function, kind, hint)
    memoized["Later"] = plain["Later"] = int

    for name in [*BOUND, "Shop.method"]:
        assert describe(eval(name, memoized)) == describe(eval(name, plain)), name


@pytest.mark.parametrize("name", BOUND)
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_pydantic_validates_the_arguments(memoize, kind, name):
    function = eval(name, define(memoize, kind, "int"))
    validated = pydantic.validate_call(function)

    def call(number):
        return validated(number) if kind == "def" else asyncio.run(validated(number))

    assert (call("3"), call(3), function.cache_info()) == (1.5, 1.5, (1, 1))
    with pytest.raises(pydantic.ValidationError):
        call("three")


@pytest.mark.parametrize("name", BOUND)
def test_singledispatch_registers_by_the_annotation(memoize, name):
    half = functools.singledispatch(lambda number: None)
    half.register(eval(name, define(memoize, "def", "int")))

    assert (half(3), half("3")) == (1.5, None)


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are lazy from Python 3.14")
@pytest.mark.parametrize("name", BOUND)
def test_undefined_name_is_a_forward_reference(memoize, name):
    annotationlib = pytest.importorskip("annotationlib")
    function = eval(name, define(memoize, "def", "Later"))

    hints = annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    assert (hints["number"].__forward_arg__, hints["return"]) == ("Later", float)
    assert annotationlib.get_annotations(function, format=annotationlib.Format.STRING)["number"] == "Later"
    assert inspect.signature(function, annotation_format=annotationlib.Format.STRING).return_annotation == "float"


def test_class_of_memoized_functions_keeps_its_own_annotations(memoize):
    assert "__wrapped__" in inspect.get_annotations(Memoized)
    assert isinstance(memoize(lambda: None), Memoized)


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_mock_of_a_memoized_function_has_its_methods(memoize, kind):
    function = define(memoize, kind, "int")["function"]

    for double in (mock.create_autospec(function), mock.Mock(spec=function)):
        double.cache_clear()
        double.cache_clear.assert_called_once_with()
        assert isinstance(double.invalidate, mock.AsyncMock) == (kind == "async def")


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_autospec_of_a_memoized_function_is_a_mock_of_its_kind(memoize, kind):
    double = mock.create_autospec(define(memoize, kind, "int")["function"])

    assert isinstance(double, mock.MagicMock if kind == "def" else mock.AsyncMock)
    assert inspect.iscoroutinefunction(double) == (kind == "async def")
