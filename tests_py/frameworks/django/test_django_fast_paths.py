"""The direct calls of the Django backend pickle and unpickle a value once, also where they hand over."""

import asyncio
import contextvars
import copy
import functools
import os
import uuid
from decimal import Decimal

import django
import pytest
from django.conf import settings
from django.db import OperationalError
from django.utils.asyncio import async_unsafe
from django.utils.functional import SimpleLazyObject

from distributed_consistent_cache.contrib.django import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import code_called
from support.samples.lazy import RUNS, Lazy, counted, fail
from support.styles import style_fixture  # noqa: F401 - a fixture


@pytest.fixture(params=["process", "server"])
def backend(request):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    name = uuid.uuid4().hex
    if request.param == "process":
        backend = Cache(name, {"OPTIONS": {"node_capacity": "1MiB"}})
    else:
        backend = Cache(servers.three()[0].url, {"OPTIONS": {"prefix": f"{name}:", "timeout": TIMEOUT_SECONDS}})

    # Awaited writes are direct from the second call on.
    asyncio.run(backend.aget("other"))
    RUNS.clear()
    with backend.cache:
        yield backend
    backend.close()


@pytest.fixture
def call(backend, style):
    return lambda method, *args: style.run(getattr(backend, f"a{method}" if style.is_async else method)(*args))


def load_missing_class():
    raise counted("unpickle", ImportError())


class Unreadable:
    def __reduce__(self):
        return load_missing_class, ()


@pytest.mark.parametrize("method", ["set", "add", "get_or_set"])
@pytest.mark.parametrize("follows_miss", [False, True])
@pytest.mark.parametrize("length", [1, 100_000, 1_200_000])
def test_value_of_any_size_is_pickled_once(call, method, follows_miss, length):
    if follows_miss:
        call("get", "key")

    call(method, "key", Lazy(lambda: os.urandom(length)))

    assert RUNS["pickle"] == 1


@pytest.mark.parametrize("method", ["set", "add", "get_or_set"])
def test_storing_a_lazy_queryset_runs_its_failing_sql_once_and_raises_its_error(call, method):
    rows = Lazy(async_unsafe(lambda: fail(counted("query", OperationalError("timeout")))))

    with pytest.raises(OperationalError, match="timeout"):
        call(method, "key", (lambda: rows) if method == "get_or_set" else rows)

    assert RUNS["query"] == 1


@pytest.mark.parametrize("backend", ["server"], indirect=True)
@pytest.mark.parametrize("value", [1, "row"])
def test_add_after_a_miss_runs_at_most_ten_python_files(backend, value):
    # An earlier test may have left an ended transaction in this thread's context.
    context = contextvars.Context()
    assert context.run(backend.get, "key") is None

    added = []
    files = {code.co_filename for code in code_called(lambda: added.append(context.run(backend.add, "key", value)))}
    assert added == [True]
    assert len(files - {__file__}) <= 10, files


@pytest.mark.parametrize("follows_miss", [False, True])
def test_add_replaces_an_unreadable_value(backend, follows_miss):
    backend.set("key", Unreadable())
    if follows_miss:
        assert backend.get("key") is None

    assert (backend.add("key", "first"), backend.add("key", "second"), backend.get("key")) == (True, False, "first")


def test_add_over_an_unreadable_value_pickles_and_unpickles_only_once(backend, call):
    backend.set("key", Unreadable())

    assert call("add", "key", Lazy()) is True
    assert dict(RUNS) == {"pickle": 1, "unpickle": 1}
    assert backend.get("key") == "rows"


def test_nested_awaited_hit_is_unpickled_once(backend):
    backend.get_or_set("inner", Lazy)

    assert asyncio.run(backend.aget_or_set("outer", lambda: backend.aget_or_set("inner", Lazy))) == "rows"
    assert RUNS["unpickle"] == 1


def test_failing_lazy_object_is_evaluated_once(call):
    rows = SimpleLazyObject(lambda: fail(counted("query", OperationalError("timeout"))))

    with pytest.raises(OperationalError, match="timeout"):
        call("get_or_set", "key", lambda: rows)

    assert RUNS["query"] == 1


@pytest.mark.parametrize("is_method", [False, True])
def test_make_key_that_is_assigned_to_an_instance_is_used(backend, is_method):
    other = copy.copy(backend)
    other.key_prefix = "other"
    backend.make_key = other.make_key if is_method else functools.partial(other.make_key)

    backend.set("one", 1)
    backend.set_many({"two": 2})

    assert other.get_many(["one", "two"]) == {"one": 1, "two": 2}


def test_delete_and_touch_do_not_unpickle(backend, call):
    backend.set_many({"a": Lazy(), "b": Lazy(), "c": Lazy()})

    assert (call("touch", "a", 60), call("delete", "a"), call("delete_many", ["a", "b", "c"])) == (True, True, 2)
    assert RUNS["unpickle"] == 0


@pytest.mark.parametrize("timeout", ["300", " 300\n", b"300", "300.0"], ids=repr)
def test_timeout_may_be_text(backend, call, timeout):
    call("set", "touched", 1, None)
    call("touch", "touched", timeout)
    call("set", "set", 1, timeout)
    call("add", "added", 1, timeout)
    call("get_or_set", "computed", list, timeout)
    call("set_many", {"many": 1}, timeout)

    assert all(200 < backend.ttl(key) <= 300 for key in ("touched", "set", "added", "computed", "many"))


@pytest.mark.parametrize("milliseconds", [300_000, "300000", Decimal(300_000)], ids=repr)
def test_pexpire_takes_milliseconds_of_any_type(backend, milliseconds):
    backend.set("key", 1, None)
    assert backend.pexpire("key", milliseconds)
    assert 200 < backend.ttl("key") <= 300


def test_set_raises_and_keeps_the_old_value_if_its_timeout_is_no_number(backend, call):
    backend.set("key", 1)
    with pytest.raises(ValueError, match="timeout is '5m', but must be seconds or None; nothing was done"):
        call("set", "key", 2, "5m")
    assert backend.get("key") == 1
