"""The typed options are exactly those that the methods accept, and `from_url` knows every scheme."""

import inspect
import re
import typing

from distributed_consistent_cache import Cache, CacheOptions, _from_url
from distributed_consistent_cache._base.option_types import LocalOptions, MemoizeOptions
from support.paths import ROOT


def parameters(function):
    return inspect.signature(function).parameters.keys() - {"self", "function", "urls"}


def test_typed_options_match_the_signatures():
    expected = {
        CacheOptions: parameters(Cache) | parameters(Cache.connect) | {"memory", "bypass"},
        LocalOptions: parameters(Cache.connect) | {"nodes", "node_capacity"},
        MemoizeOptions: parameters(Cache.memoize),
    }
    assert {options: set(typing.get_type_hints(options)) for options in expected} == expected


def test_from_url_knows_the_schemes_of_the_native_parser():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "src/resp").rglob("*.rs"))
    assert {"memory", "local", *re.findall(r'Scheme::(?:plain|tls)\("(.+?)"', source)} == set(_from_url._SCHEMES)
