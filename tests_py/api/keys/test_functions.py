"""Functions that share a name do not share results: closures, decorated functions, scripts and notebook cells."""

import datetime
import functools
import subprocess
import sys
from dataclasses import dataclass

import pytest

from distributed_consistent_cache import Cache


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        yield cache


@dataclass(frozen=True)
class Tenant:
    name: str


class Client:
    pass


class KeyedClient:
    def __init__(self, name):
        self.name = name

    def __cache_key__(self):
        return self.name


def scaled(factor):
    def decorate(function):
        @functools.wraps(function)
        def call(*args):
            return factor * function(*args)

        return call

    return decorate


def identity(number):
    return number


def direct(memoize, tenant):
    return memoize(lambda year: tenant)


def through_a_helper(memoize, tenant):
    def helper():
        return tenant

    return memoize(lambda year: helper())


def through_a_default(memoize, tenant):
    def helper(tenant=tenant):
        return tenant

    return memoize(lambda year: helper())


def through_a_partial(memoize, tenant):
    helper = functools.partial(identity, tenant)
    return memoize(lambda year: helper())


def through_a_memoized_helper(memoize, tenant):
    helper = direct(memoize, tenant)
    return memoize(lambda year: helper("2026"))


def under_a_decorator(memoize, tenant):
    return memoize(functools.lru_cache(lambda year: tenant))


def assigned_later(memoize, tenant):
    function = memoize(lambda year: later)
    later = tenant
    return function


def reassigned(memoize, tenant):
    later = None
    function = memoize(lambda year: later)
    later = tenant
    return function


FACTORIES = [
    *(direct, through_a_helper, through_a_default, through_a_partial, through_a_memoized_helper),
    *(under_a_decorator, assigned_later, reassigned),
]


@pytest.mark.parametrize("factory", FACTORIES)
def test_captured_values_are_part_of_the_key(cache, factory):
    tenants = ["north", "south", 1, (1, "a"), datetime.date(2026, 1, 1), Tenant("a"), Tenant("b"), "x" * 999]
    assert [factory(cache.memoize, tenant)("2026") for tenant in tenants] == tenants
    again = factory(cache.memoize, "north")
    assert (again("2026"), again.cache_info()) == ("north", (1, 0))


def test_captured_functions_are_part_of_the_key(cache):
    def pair(first, second, third):
        return cache.memoize(lambda: (first(-1), second(-1), third(-1)))

    one, other = functools.lru_cache(identity), functools.lru_cache(lambda number: 0)
    results = [pair(*three)() for three in ((one, one, other), (one, other, other), (other, other, one))]
    assert results == [(-1, -1, 0), (-1, 0, 0), (0, 0, -1)]


def test_captured_objects_with_a_cache_key_are_part_of_the_key(cache):
    assert [direct(cache.memoize, KeyedClient(name))(1).name for name in "ab"] == ["a", "b"]


@pytest.mark.parametrize("factory", FACTORIES)
@pytest.mark.parametrize(
    "make",
    [lambda _: Client(), lambda _: object(), lambda _: {}, lambda n: {"id": n}, lambda n: ([n],)],
    ids=["object", "sentinel", "empty dict", "dict", "nested list"],
)
def test_different_captured_objects_give_different_keys(cache, factory, make):
    functions = [factory(cache.memoize, make(number)) for number in range(3)]
    assert len({function.key_for(1) for function in functions}) == 3


def test_same_or_ignored_object_gives_the_same_key(cache, caplog):
    client = Client()
    assert direct(cache.memoize, client).key_for(1) == direct(cache.memoize, client).key_for(1)
    assert len({direct(cache.memoize(ignore=["tenant"]), Client()).key_for(1) for _ in range(2)}) == 1
    assert caplog.messages == []


def test_a_counter_in_a_closure_does_not_change_the_key(cache):
    calls = 0

    @cache.memoize
    def fibonacci(number):
        nonlocal calls
        calls += 1
        return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)

    assert (fibonacci(20), fibonacci(20), calls) == (6765, 6765, 21)


def test_one_function_under_different_decorators_has_different_results(cache):
    functions = [cache.memoize(one) for one in (scaled(2)(identity), scaled(3)(identity), identity)]
    assert [function(1) for function in functions] == [2, 3, 1]
    assert functions[0].key_for(1) == f"{__name__}.identity(1)"


def test_edited_cells_have_new_results(cache):
    notebook = {"__name__": "__main__", "get_ipython": None, "cache": cache}

    def run(setup, body):
        exec(f"{setup}\n@cache.memoize\ndef load():\n    return {body}", notebook)
        return notebook["load"](), notebook["load"].cache_info().hits

    assert [run("", 1), run("", 2), run("\n\n", 1)] == [(1, 0), (2, 0), (1, 1)]
    assert [run(f"TABLE = {n}", "TABLE") for n in (1, 2)] == [(1, 0), (2, 0)]
    assert [run(f"def helper(): return {n}", "helper()") for n in (1, 2)] == [(1, 0), (2, 0)]


def test_scripts_with_one_file_name_have_different_keys(tmp_path):
    source = """
from distributed_consistent_cache import Cache
@Cache(nodes=1).memoize
def load(name):
    return name in {"a", "b", "c"}
print(load.key_for(1))
"""
    for job in ("sales", "wages"):
        (tmp_path / job).mkdir()
        (tmp_path / job / "main.py").write_text(source)
    runs = [(tmp_path, "sales/main.py"), (tmp_path / "sales", "main.py"), (tmp_path / "wages", "main.py")]
    one, same, other = (subprocess.check_output([sys.executable, path], cwd=cwd, timeout=60) for cwd, path in runs)
    assert one == same != other
