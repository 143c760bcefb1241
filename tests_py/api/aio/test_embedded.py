"""Calls of nodes in this process are awaited without a pause."""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Coroutine
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache, ClosedError
from support.helpers import wait_until_async


def at_once(verb: Coroutine[Any, Any, Any]) -> Any:
    """What a coroutine comes to that never sleeps; it needs no event loop."""
    with pytest.raises(StopIteration) as ended:
        verb.send(None)
    return ended.value.value


def test_in_process_calls_for_given_keys_never_suspend() -> None:
    cache = AsyncCache(Cache(nodes=3))
    assert at_once(cache.put("key", 1, timestamp=1, ttl=60))
    assert at_once(cache.get("key")) == (1, 1)
    assert at_once(cache.contains("key"))
    assert at_once(cache.touch("key", 30))
    assert 0 < at_once(cache.ttl("key")) <= 30
    assert at_once(cache.put_many({"other": 2}, 1)) == []
    assert at_once(cache.get_many(["key", "other", "none"])) == {"key": (1, 1), "other": (2, 1)}
    assert at_once(cache.remove("key", timestamp=2))
    assert at_once(cache.remove_many(["other"])) == 1
    cache.cache.close()
    with pytest.raises(ClosedError):
        cache.get("key").send(None)


def test_async_cache_wraps_only_a_cache() -> None:
    with pytest.raises(TypeError, match="cache must be a Cache, not dict"):
        AsyncCache({})  # type: ignore[arg-type]


@pytest.mark.slow
def test_concurrent_misses_of_ten_thousand_tasks_and_a_thread_compute_once() -> None:
    calls: list[int] = []

    async def compute() -> str:
        calls.append(threading.active_count())
        await wait_until_async(lambda: cache.stats().compute_waits >= 10_000)
        return "value"

    async def main(cache: AsyncCache[Any]) -> None:
        before = threading.active_count()
        ask = functools.partial(cache.get_or_compute, "key", compute, ttl=60)
        in_thread = asyncio.to_thread(cache.cache.get_or_compute, "key", lambda: "a thread's", ttl=60)
        answers = await asyncio.gather(*(ask() for _ in range(10_000)), in_thread)
        assert set(answers) == {"value"}
        assert calls == [before]

    with Cache(nodes=1) as cache:
        asyncio.run(main(AsyncCache(cache)))


def test_waiter_takes_over_when_the_computing_task_is_cancelled() -> None:
    calls: list[int] = []

    async def compute() -> int:
        calls.append(1)
        if len(calls) == 1:
            await asyncio.Event().wait()
        return len(calls)

    async def main(cache: AsyncCache[Any]) -> None:
        tasks = [asyncio.create_task(cache.get_or_compute("key", compute, ttl=60)) for _ in range(5)]
        await wait_until_async(lambda: cache.cache.stats().compute_waits >= 4)
        tasks[0].cancel()
        tasks[3].cancel()
        answers = await asyncio.gather(*tasks, return_exceptions=True)
        assert [answer if isinstance(answer, int) else type(answer).__name__ for answer in answers] == [
            *("CancelledError", 2, 2, "CancelledError", 2),
        ]

    with Cache(nodes=1) as cache:
        asyncio.run(main(AsyncCache(cache)))


def test_key_is_released_when_the_loop_ends_during_its_computation() -> None:
    async def never(cache: AsyncCache[Any]) -> None:
        await cache.get_or_compute("key", functools.partial(asyncio.sleep, 60), ttl=60, stale=1, refresh_ahead=0.5)

    async def give_up(cache: AsyncCache[Any]) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(never(cache), 0.05)

    with Cache(nodes=1) as cache:
        asyncio.run(give_up(AsyncCache(cache)))
        assert cache.get_or_compute("key", lambda: "mine", ttl=60, timeout=20) == "mine"
