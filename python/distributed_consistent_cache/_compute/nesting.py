"""The computations that the current thread or task is nested in, on any cache.

A factory may use a cache itself. Such a call holds keys that others wait for, so its own wait is short (patience.py),
and it does not wait at all for a key that it is nested in.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING, Any, Final, Self

from .._context import context_variable
from .._text import quoted

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Container

# A nested computation takes about 12 Python frames. With this allowance for each, endless recursion gets our message
# before it gets Python's. Nested tasks have no other limit.
_PYTHON_FRAMES_PER_LEVEL: Final = 20

_ancestors: Final[contextvars.ContextVar[tuple[Frame, ...]]] = context_variable("dcc_ancestors", default=())


class Frame:
    """One call that may run a factory."""

    __slots__ = ("_keys", "_owner", "_token", "ancestors", "is_reentrant", "needs")

    def __init__(self, owner: object) -> None:
        """owner: stands for the cache, without keeping it alive in the tasks that a factory starts."""
        self._owner = owner
        # The keys that its factory is computing, or None if that is not running.
        self._keys: Container[str] | None = None
        # A task that a factory has started may outlive that factory.
        known = _ancestors.get()
        self.ancestors = tuple(frame for frame in known if frame._keys is not None) if known else ()
        self.is_reentrant = False
        # The waiters of the calls that are nested in this one, as an ordered set. See singleflight.py.
        self.needs: dict[Any, None] = {}

    def reenters(self, key: str) -> bool:
        """Return whether this call is nested in a computation of the key. Raises RecursionError if that has no end."""
        if not any(frame._owner is self._owner and key in (frame._keys or ()) for frame in self.ancestors):
            return False
        self.is_reentrant = True
        depth = sum(frame.is_reentrant for frame in self.ancestors)
        if depth >= sys.getrecursionlimit() // _PYTHON_FRAMES_PER_LEVEL:
            raise RecursionError(
                f"computing {quoted(key)} needs {quoted(key)} itself, still after {depth} nested calls; nothing was "
                "stored. End the recursion, or give the inner call a different key"
            )
        return True

    def computing(self, keys: Container[str]) -> Self:
        """Return the context manager in which to run the factory of these keys."""
        self._keys = keys
        return self

    def __enter__(self) -> None:
        self._token = _ancestors.set((*self.ancestors, self))

    def __exit__(self, *_: object) -> None:
        token, self._keys = self._token, None
        del self._token
        # A task whose event loop is gone is finalized in another context.
        with contextlib.suppress(ValueError):
            _ancestors.reset(token)
