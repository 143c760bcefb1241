"""Each operation is defined once: all four classes have it, with one signature, and it calls no public method."""

import ast
import asyncio
import inspect
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import distributed_consistent_cache
from distributed_consistent_cache import AsyncCache, AsyncNamespace, Cache, Namespace
from distributed_consistent_cache._entries import OPERATIONS

TYPES = ast.parse((Path(distributed_consistent_cache.__file__).parent / "_call_types.pyi").read_text("utf-8"))


def parameters(method):
    """Return the name, kind and default of each parameter after `self`."""
    return [(each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()][1:]


@pytest.mark.parametrize("name", [*OPERATIONS, "get", "get_value", "get_or_compute", "memoize", "lock"])
def test_operation_has_one_signature_in_all_classes(name):
    for cls in (AsyncCache, Namespace, AsyncNamespace):
        assert parameters(getattr(cls, name)) == parameters(getattr(Cache, name))


@pytest.mark.parametrize("name", OPERATIONS)
def test_awaited_operation_is_declared_for_type_checkers(name):
    (declared,) = (node for node in TYPES.body if isinstance(node, ast.ClassDef) and node.name == "AwaitedCalls")
    overloads = [node for node in declared.body if isinstance(node, ast.AsyncFunctionDef) and node.name == name]

    assert overloads
    assert inspect.iscoroutinefunction(getattr(AsyncCache, name))
    for overload in overloads:
        arguments = [*overload.args.args[1:], *overload.args.kwonlyargs, *filter(None, [overload.args.kwarg])]
        assert [argument.arg for argument in arguments] == [each[0] for each in parameters(getattr(AsyncCache, name))]


def test_second_import_replaces_the_methods_of_the_native_class():
    program = """
import sys
import distributed_consistent_cache

for name in [name for name in sys.modules if name.startswith("distributed_consistent_cache")]:
    if not name.endswith("._core"):
        del sys.modules[name]
from distributed_consistent_cache import Cache, Memoized, Namespace

with Cache(nodes=1) as cache:
    assert type(cache.namespace("users")) is Namespace
    assert type(cache.memoize(ttl=60)(lambda: 1)) is Memoized
    assert cache.get_or_compute("key", lambda: 1, ttl=60) == 1
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("guard_sets", [False, True])
def test_nothing_calls_a_public_method_back(guard_sets):
    cache = Cache(nodes=1, guard_sets=guard_sets)
    users = cache.namespace("users")
    double = users.memoize(ttl=60, tags=["tag"])(lambda number: 2 * number)
    basic = ("get", "get_many", "put", "put_many", "remove", "remove_many", "compare_and_put", "touch", "ttl")

    with mock.patch.multiple(cache, **dict.fromkeys(basic, mock.Mock(side_effect=AssertionError))):
        for place in (users, cache):
            assert place.add("key", 1)
            assert place.replace("key", place.get_and_touch("key", 60)[0] + place.incr("key"))
            assert place.pop("key")[0] == 3
        assert (users.set("key", 1), users.delete("key")) == (True, True)
        assert (double(1), double.invalidate_all(), cache.clear_tag("tag")) == (2, 1, None)
        assert asyncio.run(AsyncCache(cache).set("key", 1))
