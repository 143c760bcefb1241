"""Namespaces of attributes, patterns, and numpy's functions and dtypes are told apart by their content."""

import argparse
import dataclasses
import re
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from distributed_consistent_cache import Cache


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        yield cache


def samples():
    re.purge()
    return [
        *(
            kind(**fields)
            for kind in (dict, SimpleNamespace, argparse.Namespace)
            for fields in ({}, {"a": 1}, {"a": 2})
        ),
        *(SimpleNamespace(b=1), SimpleNamespace(a=[re.compile(r"a")]), [SimpleNamespace(a=[re.compile(r"b")])]),
        *("a", re.compile(r"a"), re.compile(rb"a"), re.compile(r"a", re.IGNORECASE)),
        # The repr of a long pattern is cut short.
        *(re.compile("a" * 300 + end) for end in "bc"),
        *(re.compile(r"a").match, re.compile(r"a").search, re.compile(r"b").match),
        *(np.add, np.subtract, np.add.reduce, np.subtract.reduce, np.mean, np.median, np.linalg.norm, np.array),
        *(np.float32, *map(np.dtype, ["f4", "f8", ">f8", "U1", "U2", "M8[s]", "M8[ns]", [("a", "i4")], [("b", "i4")]])),
        *(np.dtype("i4", metadata={"unit": unit}) for unit in "ms"),
    ]


@pytest.mark.parametrize("key", [None, lambda value: value], ids=["argument", "result of key"])
def test_values_have_one_key_only_if_they_are_equal(cache, key):
    key_for = cache.memoize(ttl=60, key=key)(lambda value: None).key_for

    keys = [key_for(value) for value in samples()]
    assert len(set(keys)) == len(keys)
    assert keys == [key_for(value) for value in samples()]


def test_changed_namespace_gets_a_new_result(cache):
    describe = cache.memoize(ttl=60)(lambda *args, **kwargs: repr((args, kwargs)))
    options = argparse.Namespace(size=1)

    for size in (1, 2, 1):
        options.size = size
        assert describe(options, other=options) == repr(((options,), {"other": options}))
    assert describe.cache_info() == (1, 2)


class Options(SimpleNamespace):
    __slots__ = ("hidden",)


@pytest.mark.parametrize(
    ("value", "name"),
    [(np.frompyfunc(abs, 1, 1), "ufunc abs"), (Options(), "Options"), (SimpleNamespace(a=object()), "builtins.object")],
)
def test_value_with_hidden_state_is_refused(cache, value, name):
    with pytest.raises(TypeError, match=f"{name}.*in the argument 'value'"):
        cache.memoize(ttl=60)(lambda value: None)(value)


def test_default_pattern_keeps_the_key_of_earlier_releases(cache):
    @cache.memoize(ttl=60)
    def find(text, pattern=re.compile(r"a")):
        return pattern.findall(text)

    assert find.key_for("ab").endswith("('ab', <default>)")
    assert (find("ab"), find("ab", re.compile(r"b"))) == (["a"], ["b"])


def test_self_with_a_namespace_is_still_cached_per_instance(cache):
    @dataclasses.dataclass
    class Client:
        counts: Any

        @cache.memoize(ttl=60)
        def fetch(self):
            self.counts.calls += 1

    clients = [Client(SimpleNamespace(calls=0)) for _ in range(2)]
    for client in clients * 2:
        client.fetch()
    assert [client.counts.calls for client in clients] == [1, 1]
