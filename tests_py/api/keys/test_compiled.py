"""Functions from Cython and Nuitka can be memoized, and never get each other's results."""

import asyncio
import functools
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import threading
import uuid
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from support import outside, servers
from support.connecting import open_cache
from support.helpers import wait_until

SOURCE = Path(__file__).with_name("compiled_shop.py")
TENANTS = ("north", "south")
EXPECTED = [("north", 2026), ("south", 2026)]


def compile_with_cython(folder):
    subprocess.run([sys.executable, "-m", "cython", "-3", SOURCE.name], cwd=folder, check=True)
    linking = ["-undefined", "dynamic_lookup"] if sys.platform == "darwin" else []
    options = ["-O0", "-shared", "-fPIC", "-I", sysconfig.get_path("include"), *linking]
    subprocess.run(["cc", *options, f"{SOURCE.stem}.c", "-o", f"{SOURCE.stem}.so"], cwd=folder, check=True)


def compile_with_nuitka(folder):
    command = [sys.executable, "-m", "nuitka", "--quiet", "--module", "--lto=no", "--jobs=1", SOURCE.name]
    environment = os.environ | {"CFLAGS": "-O0", "NUITKA_CACHE_DIR": str(folder)}
    subprocess.run(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, check=True)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(compile_with_cython, id="cython", marks=outside.needs("Cython")),
        pytest.param(compile_with_nuitka, id="nuitka", marks=[outside.needs("nuitka"), pytest.mark.slow]),
    ],
)
def shop(request, tmp_path_factory):
    """The compiled module."""
    outside.require("Python.h")
    folder = tmp_path_factory.mktemp("compiled")
    shutil.copy(SOURCE, folder)
    request.param(folder)

    (library,) = folder.glob("*.so")
    spec = importlib.util.spec_from_file_location(SOURCE.stem, library)
    with pytest.MonkeyPatch.context() as patch:
        module = importlib.util.module_from_spec(spec)
        patch.setitem(sys.modules, SOURCE.stem, module)
        spec.loader.exec_module(module)
        assert "function" in type(module.same).__name__ != "function"
        yield module


@pytest.fixture(params=["process", "server"])
def worker(request):
    """Returns the cache of one more worker. In the process, all have the same."""
    prefix = f"{uuid.uuid4().hex}:"
    caches = []

    def open_worker():
        if request.param == "server":
            caches.append(open_cache([servers.three()[0].url], prefix=prefix, near=None))
        return caches[-1]

    caches.append(Cache(nodes=1))
    yield open_worker
    for cache in caches:
        cache.close()


def stripped(function):
    return functools.wraps(function)(lambda year: function(abs(year)))


def calling(function):
    return lambda year: function(abs(year))


def calling_from_dict(function):
    functions = {"report": function}
    return lambda year: functions["report"](abs(year))


def year_itself(year):
    return year


PAIRS = {
    "closure": lambda shop: map(shop.greeter, TENANTS),
    "renamed closure": lambda shop: map(shop.renamed, TENANTS),
    "lambdas on one line": lambda shop: shop.lambdas(),
    "wrapper of a compiled function": lambda shop: (shop.labelled(tenant, shop.same) for tenant in TENANTS),
    "wrapper of a Python function": lambda shop: (shop.labelled(tenant, year_itself) for tenant in TENANTS),
    "below a decorator": lambda shop: (stripped(shop.greeter(tenant)) for tenant in TENANTS),
    "below lru_cache": lambda shop: (functools.cache(shop.greeter(tenant)) for tenant in TENANTS),
    "captured": lambda shop: (calling(shop.labelled(tenant, year_itself)) for tenant in TENANTS),
    "captured method": lambda shop: (calling(shop.Tenant(tenant).report) for tenant in TENANTS),
    "in a dict": lambda shop: (calling_from_dict(shop.labelled(tenant, year_itself)) for tenant in TENANTS),
}


@pytest.mark.parametrize("pair", PAIRS.values(), ids=PAIRS)
def test_compiled_closures_have_separate_results(shop, worker, pair):
    reports = [worker().memoize(ttl=600)(function) for function in pair(shop)]

    for _ in range(2):
        assert [report(2026) for report in reports] == EXPECTED
    assert [report.cache_info() for report in reports] == [(1, 1), (1, 1)]


def test_compiled_coroutines_are_awaited_and_have_separate_results(shop, worker):
    reports = [worker().memoize(ttl=600)(shop.async_greeter(tenant, asyncio.sleep)) for tenant in TENANTS]

    async def call_twice():
        return [await report(2026) for report in reports * 2]

    assert asyncio.run(call_twice()) == EXPECTED * 2
    assert [report.cache_info() for report in reports] == [(1, 1), (1, 1)]


def test_invalidation_reaches_the_other_compiled_closures(shop, worker):
    north, south = (worker().memoize(ttl=600)(shop.greeter(tenant)) for tenant in TENANTS)
    north(2026)
    south.invalidate(2026)

    with pytest.raises(KeyError):
        north.peek(2026)


def test_compiled_closures_share_results_by_the_advice_of_their_warning(shop, worker, caplog):
    for tenant in TENANTS:
        worker().memoize(ttl=600)(shop.greeter(tenant))(2026)
    assert "pass ignore=['__closure__'] to memoize" in caplog.text

    tenants = ("north", "south", "north")
    reports = [worker().memoize(ignore=["__closure__"], version=tenant)(shop.greeter(tenant)) for tenant in tenants]
    assert [report(2026)[0] for report in reports] == list(tenants)
    assert [report.cache_info().hits for report in reports] == [0, 0, 1]


def test_ignore_accepts_a_variable_that_cannot_be_read(shop, worker):
    reports = [worker().memoize(ignore=["tenant"])(shop.greeter(tenant)) for tenant in TENANTS]
    assert [report(2026) for report in reports] == EXPECTED


def test_compiled_function_of_a_module_has_the_usual_key(shop, worker, caplog):
    first, second = (worker().memoize(ttl=600)(shop.same) for _ in range(2))

    assert first(2026) == second.peek(2026) == 2026
    assert second.key_for(2026) == "compiled_shop.same(2026)"
    assert caplog.messages == []


def test_compiled_function_is_an_argument_unless_it_is_a_closure(shop):
    apply = Cache(nodes=1).memoize(ttl=600)(lambda function: function(2026))
    assert apply(shop.same) == 2026

    for closure in (shop.greeter("north"), shop.renamed("north")):
        with pytest.raises(TypeError, match="nested function"):
            apply(closure)


def test_compiled_class_method_is_cached(shop):
    find = shop.shop_class(Cache(nodes=1).memoize(ttl=600)).find
    assert (find(2026), find(2026), find.cache_info()) == (2026, 2026, (1, 1))


def test_compiled_closure_gets_no_result_of_another_from_a_snapshot(shop, tmp_path):
    saved, restored = Cache(nodes=1), Cache(nodes=1)
    saved.memoize(ttl=600)(shop.greeter("north"))(2026)
    saved.save(tmp_path / "snapshot")
    restored.restore(tmp_path / "snapshot")

    assert restored.memoize(ttl=600)(shop.greeter("south"))(2026) == ("south", 2026)


def test_compiled_closure_is_not_called_in_the_background(shop, caplog):
    cache = Cache(nodes=1)
    options = {"ttl": 0.01, "stale": 600, "soft_timeout": 60}
    cache.get_or_compute("key", lambda: ("old", None), **options)

    def refreshed():
        return cache.get_or_compute("key", shop.loader("north", threading.get_ident), **options)

    wait_until(lambda: refreshed()[0] == "north")
    assert cache.get_value("key") == ("north", threading.get_ident())
    assert "the caller computes it" in caplog.text
