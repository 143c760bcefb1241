"""Memoized functions: `decorator.py` makes the classes of `wrappers.py`."""

from .wrappers import BoundMemoized, Memoized, MemoizedCoroutine, MemoizeInfo

__all__ = ["BoundMemoized", "MemoizeInfo", "Memoized", "MemoizedCoroutine"]

# Releases have these classes here, and a pickle of a `MemoizeInfo` holds this path.
BoundMemoized.__module__ = __name__
Memoized.__module__ = __name__
MemoizedCoroutine.__module__ = __name__
MemoizeInfo.__module__ = __name__
