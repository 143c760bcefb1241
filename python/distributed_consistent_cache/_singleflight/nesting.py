"""The computations that the current thread or task is nested in, on any cache.

A factory may use a cache itself. Such a call holds keys that others wait for, so its own wait is short
(wait_limits.py), and it does not wait at all for a key that it is nested in.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING, Any, Final, Self

from .._base.context import context_variable
from .._base.text import quoted
from .._core import _MissPlaceholder

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Collection

# A nested computation takes about 4 Python frames, and its factory may take more. With this allowance for each, endless
# recursion gets our message before it gets Python's. Nested tasks have no other limit.
_PYTHON_FRAMES_PER_LEVEL: Final = 20

_innermost: Final[contextvars.ContextVar[Frame | _MissPlaceholder | None]] = context_variable("dcc_frame", default=None)


class Frame:
    """One call that may run a factory."""

    __slots__ = ("_keys", "_owner", "_token", "is_page", "is_reentrant", "needs", "parent")

    def __init__(self, owner: object) -> None:
        """owner: stands for the cache, without keeping it alive in the tasks that a factory starts."""
        self._owner = owner
        # The keys that its factory is computing. It is empty while that is not running.
        self._keys: Collection[str] = ()

        # A task that a factory has started may outlive that factory.
        parent = _innermost.get()
        if isinstance(parent, _MissPlaceholder):
            parent = None if (scope := parent.scope()) is None else scope.frame
        while parent is not None and not parent._keys:
            parent = parent.parent
        self.parent: Frame | None = parent

        self.is_reentrant = False
        self.is_page = False
        # The waiters of the calls that are nested in this one, as an ordered set. See queues.py.
        self.needs: dict[Any, None] = {}

    def ancestors(self) -> tuple[Frame, ...]:
        """Return the calls that this one is nested in, innermost first."""
        found = []
        frame = self.parent
        while frame is not None:
            found.append(frame)
            frame = frame.parent
        return tuple(found)

    def is_in_function(self) -> bool:
        """Return whether this call is nested in a computation, other than a page of `CacheMiddleware`."""
        return self.parent is not None and (not self.parent.is_page or self.parent.is_in_function())

    def reenters(self, key: str) -> bool:
        """Return whether this call is nested in a computation of the key. Raises RecursionError if that has no end."""
        frame = self.parent
        while frame is not None and not (key in frame._keys and frame._owner is self._owner):
            frame = frame.parent
        if frame is None:
            return False

        self.is_reentrant = True
        depth = sum(frame.is_reentrant for frame in self.ancestors())
        if depth >= sys.getrecursionlimit() // _PYTHON_FRAMES_PER_LEVEL:
            raise RecursionError(
                f"computing {quoted(key)} needs {quoted(key)} itself, still after {depth} nested calls; nothing was "
                "stored. End the recursion, or give the inner call a different key"
            )
        return True

    def computing(self, keys: Collection[str]) -> Self:
        """Return the context manager in which to run the factory of these keys."""
        self._keys = keys
        return self

    def __enter__(self) -> None:
        self._token = _innermost.set(self)

    def __exit__(self, *_: object) -> None:
        self._keys = ()
        token = self._token
        del self._token
        # A task whose event loop is gone is finalized in another context.
        with contextlib.suppress(ValueError):
            _innermost.reset(token)
