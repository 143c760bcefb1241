"""Arguments of almost the right type, and a check that a call refuses them."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache, CacheError
from support.fixture_types import State


class Number(int):
    """An int of the user's own."""


class Text(str):
    """A str of the user's own."""

    __slots__ = ()


class Like:
    """Can be turned into an int and is none."""

    def __int__(self) -> int:
        return 1


Call = Callable[[Cache, Any], Any]


def check_refused(
    cache: Cache, state: State, calls: dict[str, Call], given: Any, error: type[Exception], message: str
) -> None:
    """Each of these calls raises just this and leaves everything as it was."""
    before = state(cache)
    for name, call in calls.items():
        with pytest.raises(error) as raised:
            call(cache, given)
        # A call of many says first how far it came.
        said = re.sub(
            r"; \w+_many stopped at \w+ 0, .*: 0 \w+ are \w+, it and those after it are not", "", str(raised.value)
        )
        assert re.search(message, said), f"{name}: {raised.value}"
        assert not isinstance(raised.value, CacheError), name
        assert state(cache) == before, name
