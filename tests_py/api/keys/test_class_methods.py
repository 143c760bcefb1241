"""A memoized class method is the same on every Python version, although `classmethod` changed in 3.13."""

import abc
import dataclasses
import enum
import inspect
import pickle
import pydoc
import sys
import typing

import pydantic
import pytest

from distributed_consistent_cache import BoundMemoized, Cache
from support.styles import style_fixture  # noqa: F401 - a fixture

CACHE = Cache(nodes=1, gossip_interval=None)


def teardown_module():
    CACHE.close()


def cached(function):
    return CACHE.memoize(ttl=3600)(function)


class Users:
    @classmethod
    @CACHE.memoize(ttl=3600)
    def find(cls, number, language=None):
        return cls.__name__, number, language


class Admins(Users):
    pass


def test_key_has_the_class_that_the_method_was_taken_from():
    assert Users.find.key_for(7) == f"{__name__}.Users.find({__name__}.Users, 7, None)"
    assert Admins().find.key_for(language="fr", number=7) == f"{__name__}.Users.find({__name__}.Admins, 7, 'fr')"


class Shop:
    @cached
    def basket(self, user: str) -> list:
        """What a user has chosen."""

    @cached
    async def orders(self, user: str) -> list:
        """What a user has bought."""

    @classmethod
    @cached
    def of_country(cls, country: str) -> list:
        """The shops of a country."""


@pytest.mark.parametrize(
    ("method", "signature", "docstring"),
    [
        (Shop().basket, "basket(user: str) -> list", "What a user has chosen."),
        (Shop().orders, "orders(user: str) -> list", "What a user has bought."),
        (Shop.of_country, "of_country(country: str) -> list", "The shops of a country."),
    ],
    ids=["method", "coroutine", "class method"],
)
def test_help_shows_the_signature_and_docstring_of_a_bound_method(method, signature, docstring):
    text = pydoc.render_doc(method, renderer=pydoc.plaintext)

    assert signature in text
    assert docstring in text
    assert isinstance(method, BoundMemoized)
    assert BoundMemoized.__doc__.startswith("A memoized method")


def test_class_method_has_a_bound_signature_and_can_be_pickled():
    assert list(inspect.signature(Admins.find).parameters) == ["number", "language"]
    assert Admins.find.__wrapped__(7) == ("Admins", 7, None)
    assert pickle.loads(pickle.dumps(Admins.find)) == Admins.find


@pytest.mark.parametrize(("outer", "inner"), [(classmethod, cached), (cached, classmethod)])
@pytest.mark.parametrize("on_instance", [False, True])
def test_methods_reach_the_result_of_a_call(style, outer, inner, on_instance):
    rows = {7: "old"}

    class Base:
        @outer
        @inner
        @style.function
        def find(cls, number, _language=None):  # noqa: N805 - one of the decorators is classmethod
            return cls.rows[number]

    class Derived(Base):
        pass

    Base.rows = rows
    find = Derived().find if on_instance else Derived.find
    assert inspect.iscoroutinefunction(find) == style.is_async
    assert style.run(find(7, "fr")) == style.run(Base.find(7, "fr")) == "old"

    rows[7] = "new"
    assert style.run(find.invalidate(7, _language="fr")) is True
    assert style.run(find(7, "fr")) == "new"
    assert style.run(Base.find(7, "fr")) == "old"

    rows[7] = "newest"
    assert style.run(find.refresh(7, "fr")) == "newest"
    assert CACHE.get(find.key_for(7, "fr"))[0] == "newest"
    assert find.cache_info() == (1, 3)
    assert style.run(find.invalidate_all()) == 2


@pytest.mark.parametrize("base", [object, abc.ABC, enum.Enum, typing.NamedTuple, typing.Protocol, pydantic.BaseModel])
def test_invalidate_works_in_any_kind_of_class(base):
    class Table(base):
        @classmethod
        @cached
        def find(cls, *numbers):
            return numbers

    Table.find(7)

    assert Table.find.invalidate(7) is True
    assert not [name for name in vars(Table) if "dcc" in name]


def test_invalidate_works_in_a_class_that_a_decorator_makes_again():
    @dataclasses.dataclass(slots=True)
    class Table:
        @classmethod
        @cached
        def find(cls, *numbers):
            return numbers

    Table.find(7)

    assert Table.find.invalidate(7) is True


def test_class_method_has_the_attributes_of_its_function():
    class Base(abc.ABC):
        @classmethod
        @cached
        @abc.abstractmethod
        def find(cls): ...

        find.__func__.label = "Find"

    class Derived(Base):
        pass

    assert Derived.find.label == "Find"
    assert inspect.isabstract(Derived)


@pytest.mark.parametrize("method", ["invalidate", "refresh", "key_for"])
def test_class_method_made_outside_a_class_body_works_or_raises(method):
    table = type("Table", (), {"find": classmethod(cached(lambda cls, *numbers: (cls.__name__, numbers)))})
    table.find(7)

    if sys.version_info >= (3, 13):
        with pytest.raises(TypeError, match="Apply memoize last"):
            getattr(table.find, method)(7)
    else:
        assert getattr(table.find, method)(7)


def test_plain_function_may_have_a_parameter_named_cls():
    students = cached(lambda cls: [cls])
    students("7b")

    assert students.invalidate("7b") is True
