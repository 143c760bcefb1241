"""Lets `get_or_set` store a computed result through a site's override of `add`, such as Datadog's.

The override is called inside the computation. The backend's own `add` then hands its value to that computation, which
stores it. A plain `add` would store no dependencies, so the result would outlive the results that it has used.

A result that was not stored, as in an outage, goes the other way: it is offered to the backend's own `get`, and so
reaches the caller through the site's override of that. The override may transform the value, or hide it.
"""

from __future__ import annotations

import contextlib
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from ..._base.counting import uncounted

if TYPE_CHECKING:
    from collections.abc import Iterator

HANDOVER: Final[ContextVar[Handover | None]] = ContextVar("dcc_handover", default=None)
# A full key, and what `get` returns if that is absent.
OFFER: Final[ContextVar[tuple[str, Any] | None]] = ContextVar("dcc_offer", default=None)


@contextlib.contextmanager
def offering(full_key: str, value: Any) -> Iterator[None]:
    """Return the block of the last read of `get_or_set`. It is not counted, because the first one was."""
    token = OFFER.set((full_key, value))
    try:
        with uncounted():
            yield
    finally:
        OFFER.reset(token)


class NothingHandedOverError(Exception):
    """Ends a computation without a result, because the override never called the backend's `add` with that key."""


class Handover:
    """The `with` block around the override. Afterwards, `value` and `ttl` are what the override passed to `add`."""

    value: Any

    def __init__(self, full_key: str, ttl: float) -> None:
        self.full_key = full_key
        self.ttl = ttl

    def __enter__(self) -> None:
        self._token = HANDOVER.set(self)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        HANDOVER.reset(self._token)
        if kind is None and not hasattr(self, "value"):
            raise NothingHandedOverError

    def take(self, full_key: str, value: Any, ttl: float) -> bool:
        """Take the value of an `add`, if it is the one that the computation waits for. Returns whether it is."""
        if full_key != self.full_key or hasattr(self, "value"):
            return False

        self.value = value
        self.ttl = ttl
        return True
