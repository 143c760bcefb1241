"""The built-in `frozendict` of Python 3.15 counts like any other collection. This file needs no other library."""

import builtins
import contextvars
import io

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._compute.refresh import Call, may_outlive_request

frozendict = getattr(builtins, "frozendict", None)
pytestmark = pytest.mark.skipif(frozendict is None, reason="frozendict is built in from Python 3.15")


@pytest.fixture
def memoize():
    with Cache(nodes=1) as cache:
        yield cache.memoize


def test_an_argument_counts_by_its_items_in_any_order(memoize):
    key_for = memoize(lambda options=frozendict(a=1, b=2): None).key_for  # noqa: B008 - it is immutable
    assert key_for() == key_for(frozendict(b=2, a=1)) != key_for(frozendict(a=1, b=[2]))
    assert key_for().endswith("(frozendict({'a': 1, 'b': 2}))")


def test_captured_frozendict_is_part_of_the_key_even_if_it_holds_a_mutable_value(memoize):
    def rate_for(settings):
        return memoize(lambda: settings["rate"])

    assert [rate_for(frozendict(rate=rate))() for rate in (7, 19)] == [7, 19]
    assert [rate_for(frozendict(rate=[rate]))() for rate in (7, 19)] == [[7], [19]]


def test_an_edited_constant_of_a_notebook_gives_new_results(memoize):
    notebook = {"__name__": "__main__", "get_ipython": None, "memoize": memoize}
    for rate in (7, 19):
        exec(f"RATES = frozendict(tea={rate})\n@memoize\ndef load(): return RATES['tea']", notebook)
        assert notebook["load"]() == rate


def test_resource_inside_a_frozendict_keeps_a_refresh_in_its_request():
    calls = [Call(print, frozendict(source=source)) for source in ("a name", io.StringIO())]
    assert [contextvars.Context().run(may_outlive_request, call) for call in calls] == [True, False]
