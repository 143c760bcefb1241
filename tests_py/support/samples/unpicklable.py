"""Values that fail to pickle or to unpickle."""

import pickle
from collections.abc import Callable
from typing import Any

from distributed_consistent_cache import Cache


class BrokenError(ValueError):
    """What the values below raise, unless they are told to raise something else."""


class FailsToPickle:
    def __init__(self, error: BaseException | type[BaseException] = BrokenError) -> None:
        self.error = error

    def __reduce__(self) -> Any:
        raise self.error


def fail(kind: type[BaseException]) -> Any:
    """What a pickle of `FailsToUnpickle` calls."""
    raise kind("not today")


class FailsToUnpickle:
    def __init__(self, kind: type[BaseException] = BrokenError) -> None:
        self.kind = kind

    def __reduce__(self) -> Any:
        return fail, (self.kind,)


class NotBytes:
    """Reduces to something that pickle does not take."""

    def __reduce__(self) -> Any:
        return 5


def endless() -> list[Any]:
    """Deeper than pickle goes."""
    value: list[Any] = []
    for _ in range(100_000):
        value = [value]
    return value


# How each is made, beside the cache that is asked to keep it, and what pickle raises.
UNPICKLABLE: dict[str, tuple[Callable[[Cache], Any], type[BaseException]]] = {
    "a function without a name": (lambda _: lambda: None, Exception),
    "a lock": (lambda _: __import__("threading").Lock(), TypeError),
    "a generator": (lambda _: (n for n in []), TypeError),
    "a module": (lambda _: pickle, TypeError),
    "a cache": (lambda cache: cache, TypeError),
    "deep within": (lambda _: {"a": [1, (FailsToPickle(),)]}, BrokenError),
    "an error of the user's": (lambda _: FailsToPickle(BrokenError("why")), BrokenError),
    "an error with a wrong message": (lambda _: FailsToPickle(ValueError("\ud800")), ValueError),
    "a reduce that is wrong": (lambda _: NotBytes(), pickle.PicklingError),
    "too deep": (lambda _: endless(), RecursionError),
}  # fmt: skip
