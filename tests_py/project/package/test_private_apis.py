"""Each private or undocumented API of Django, SQLAlchemy, attrs and pydantic that keys and refreshes rely on.

A test states the library's answer, and then what the package makes of it. Those of transactions are tested with them.
"""

import contextvars
import sys

import attrs
import pandas as pd
import pydantic
import pydantic_core
import pytest
import sqlalchemy
from django.core.cache.backends import base
from django.db.utils import ConnectionHandler, ConnectionRouter
from django.utils.functional import SimpleLazyObject
from sqlalchemy import orm

from distributed_consistent_cache import Cache
from distributed_consistent_cache._compute.refresh import Call, may_outlive_request
from distributed_consistent_cache._keys.libraries import has_fixed_key
from distributed_consistent_cache._keys.object_state import is_plain_data, state_of
from distributed_consistent_cache._keys.values import text_of
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions


def base_names(value):
    return {(base.__module__.partition(".")[0], base.__name__) for base in type(value).__mro__}


# ---- Django


def test_django_model_state_has_the_alias_and_whether_the_row_is_saved(run_program):
    run_program("""
    import django, pytest
    from django.conf import settings
    memory = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(DATABASES={"default": memory, "other": dict(memory)})
    django.setup()
    from django.db import connections, models
    from distributed_consistent_cache._keys.values import text_of

    class Order(models.Model):
        class Meta:
            app_label = "shop"

    with connections["other"].schema_editor() as editor:
        editor.create_model(Order)
    new = Order(pk=1)
    assert (new._state.adding, new._state.db) == (True, None)
    with pytest.raises(TypeError, match="unsaved"):
        text_of(new)
    new.save(using="other")
    for row in (new, Order.objects.using("other").get()):
        assert (row._state.adding, row._state.db) == (False, "other")
        assert vars(row)["_state"] is row._state
        assert text_of(row).startswith("__main__.Order(('other', 1,))")
    """)


def test_django_lazy_object_loads_into_wrapped_when_its_class_is_read():
    lazy = SimpleLazyObject(lambda: [1])
    assert ("django", "LazyObject") in base_names(lazy)
    assert (lazy.__class__, lazy._wrapped) == (list, [1])
    assert text_of(SimpleLazyObject(lambda: [1])) == "[1]"


def test_django_keeps_one_list_of_routers_and_the_settings_of_each_alias():
    router = ConnectionRouter([own := object()])
    assert router.routers == [own]
    assert router.routers is router.routers
    aliases = ConnectionHandler({"default": {}, "replica": {"TEST": {"MIRROR": "default"}}}).settings
    assert {alias: entry["TEST"]["MIRROR"] for alias, entry in aliases.items()} == {
        "default": None,
        "replica": "default",
    }


def test_django_backend_has_a_sentinel_for_a_miss():
    assert type(base.BaseCache({})._missing_key) is object
    assert base.BaseCache({})._missing_key is base.BaseCache._missing_key


def test_django_backend_makes_keys_with_key_func():
    backend = base.BaseCache({"KEY_PREFIX": "shop", "VERSION": 2})
    assert backend.key_func is base.default_key_func
    assert (backend.make_key("a"), base.MEMCACHE_MAX_KEY_LENGTH) == ("shop:2:a", 250)
    assert base.BaseCache({"KEY_FUNCTION": max}).key_func is max


# ---- SQLAlchemy


def test_row_of_a_mapped_class_keeps_a_refresh_in_its_request():
    class Base(orm.DeclarativeBase):
        pass

    class Declared(Base):
        __tablename__ = "declared"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    class Imperative:
        pass

    def may_be_refreshed_later(argument):
        return contextvars.Context().run(may_outlive_request, Call(print, argument))

    assert may_be_refreshed_later(Imperative())
    table = sqlalchemy.Table("other", Base.metadata, sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True))
    Base.registry.map_imperatively(Imperative, table)
    for kind in (Declared, Imperative):
        assert not may_be_refreshed_later(kind())


@pytest.mark.parametrize(
    ("owner", "name"),
    [(sqlalchemy.Connection, "_is_autocommit_isolation"), (orm.Session, "_identity_lookup")],
)
def test_tracking_is_refused_without_a_private_name_of_sqlalchemy(monkeypatch, owner, name):
    cache = Cache(nodes=1)
    monkeypatch.delattr(owner, name)

    with pytest.raises(RuntimeError, match=f"{name}, so transactions cannot be tracked"):
        track_transactions(cache, sqlalchemy.create_engine("sqlite://"))
    assert type(cache) is Cache


# ---- attrs


@pytest.mark.parametrize("slots", [True, False])
def test_attrs_names_the_setattr_of_a_frozen_class(slots):
    frozen, mutable = (attrs.make_class("Point", ["x"], frozen=frozen, slots=slots) for frozen in (True, False))
    assert frozen.__setattr__.__name__ == "_frozen_setattrs" != mutable.__setattr__.__name__
    assert (has_fixed_key(frozen), has_fixed_key(mutable)) == (True, False)


def test_attrs_lists_fields_and_stores_a_cached_hash_under_known_names():
    @attrs.frozen(slots=False, cache_hash=True)
    class Point:
        x: int
        note: str = attrs.field(default="", eq=False)

    point = Point(1)
    before, number = text_of(point), hash(point)
    assert [(field.name, field.eq) for field in Point.__attrs_attrs__] == [("x", True), ("note", False)]
    assert vars(point) == {"x": 1, "note": "", "_attrs_cached_hash": number}
    assert text_of(point) == before == text_of(Point(1, "other"))
    assert before.endswith("Point({'x': 1})")


# ---- pydantic


def test_pydantic_keeps_fields_extras_and_private_attributes_under_known_names():
    class Query(pydantic.BaseModel, extra="allow"):
        text: str
        _token: int = 3

    query = Query(text="a", page=2)
    assert (list(Query.__pydantic_fields__), query.__pydantic_extra__) == (["text"], {"page": 2})
    assert query.__pydantic_private__ == {"_token": 3}
    assert text_of(query).endswith("Query(({'text': 'a'}, {'page': 2}, {'_token': 3},))")
    assert is_plain_data(query)
    assert state_of(query) == state_of(Query(text="a", page=2)) is not None


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="pydantic 1 does not support Python 3.14")
def test_pydantic_1_keeps_fields_and_private_attributes_under_known_names():
    from pydantic import v1

    class Query(v1.BaseModel):
        page: int = 1
        _token: int = v1.PrivateAttr(3)

    assert (Query.__fields__["page"].default, list(Query.__private_attributes__)) == (1, ["_token"])
    assert (Query().__fields_set__, Query(page=1).__fields_set__) == (set(), {"page"})
    assert text_of(Query()).endswith("Query(({'page': 1}, {'_token': 3},))")
    assert text_of(Query(page=1)) != text_of(Query())


@pytest.mark.parametrize(
    ("kind", "base_name", "template"),
    [
        (pydantic.HttpUrl, ("pydantic", "_BaseUrl"), "https://ada:{}@example.com/"),
        (pydantic.PostgresDsn, ("pydantic", "_BaseMultiHostUrl"), "postgres://ada:{}@one,two/shop"),
        (pydantic_core.Url, ("pydantic_core", "Url"), "https://ada:{}@example.com/"),
    ],
)
def test_pydantic_urls_have_known_base_classes(kind, base_name, template):
    one, same, other = (kind(template.format(password)) for password in ("hunter2", "hunter2", "other"))
    assert base_name in base_names(one)
    assert text_of(one) == text_of(same) != text_of(other)
    assert "hunter2" not in text_of(one)


def test_pydantic_takes_a_memoized_method_for_a_function_and_not_for_a_field():
    class Basket(pydantic.BaseModel):
        @Cache(nodes=1).memoize
        def total(self):
            return 2

    assert (Basket.model_fields, Basket().total()) == ({}, 2)


# ---- pandas


def test_pandas_lists_the_attributes_of_a_subclass_in_metadata():
    class Measured(pd.Series):
        _metadata = ("unit",)

    assert isinstance(pd.Series._metadata, list)
    metres, feet = Measured([1]), Measured([1])
    metres.unit, feet.unit = "m", "ft"
    assert text_of(metres) != text_of(feet)
