"""Lets one test make its calls directly, or await them on an `AsyncCache`."""

import functools
import inspect

import pytest

from distributed_consistent_cache import AsyncCache
from support.awaited import Loops


class Style:
    """`style.run(style.of(cache).get("key"))` is `cache.get("key")` in either style."""

    def __init__(self, *, is_async):
        self.is_async, self.loops = is_async, Loops()

    def of(self, cache):
        return AsyncCache(cache) if self.is_async else cache

    def run(self, result):
        return self.loops.run(result) if inspect.isawaitable(result) else result

    def function(self, function):
        """The function itself, or a coroutine function that calls it."""

        @functools.wraps(function)
        async def coroutine(*args, **kwargs):
            return function(*args, **kwargs)

        return coroutine if self.is_async else function


@pytest.fixture(params=["sync", "async"], name="style")
def style_fixture(request):
    style = Style(is_async=request.param == "async")
    yield style
    style.loops.close()
