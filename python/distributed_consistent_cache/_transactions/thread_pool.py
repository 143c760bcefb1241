"""Carries transactions out of the worker threads of FastAPI and Starlette.

They run each `def` dependency and endpoint through `anyio.to_thread.run_sync`, in a copy of the request's context that
is then dropped. The endpoint would not know the transaction that a dependency began. So that function is wrapped, and
passes the package's own context variables back to the calling task.
"""

from __future__ import annotations

import functools
import importlib.util
from typing import TYPE_CHECKING, Any

from . import own_calls
from .state import _transactions

if TYPE_CHECKING:
    from collections.abc import Callable

    from .state import Transaction


@functools.cache
def follow_anyio_threads() -> None:
    """Wrap `anyio.to_thread.run_sync`, if AnyIO is installed."""
    if importlib.util.find_spec("anyio") is None:
        return
    from anyio import to_thread

    run_sync = to_thread.run_sync

    @functools.wraps(run_sync)
    async def run_and_adopt(func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        results: list[tuple[tuple[Transaction, ...], Any]] = []

        def call(*args: Any) -> Any:
            try:
                return func(*args)
            finally:
                results.append((_transactions.get(), own_calls.deletes.get()))

        try:
            return await run_sync(call, *args, **kwargs)
        finally:
            for transactions, deletes in results:
                own_calls.deletes.set(deletes)
                for transaction in transactions:
                    if transaction.is_readable():
                        transaction.enter()

    to_thread.run_sync = run_and_adopt  # type: ignore[assignment]
