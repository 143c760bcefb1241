"""If the computing task's event loop has stopped, another caller takes over."""

import asyncio
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::RuntimeWarning")
def test_a_task_of_a_stopped_loop_does_not_block_other_callers(
    is_closed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without a takeover, a caller that waited for the task would hang.
    monkeypatch.setattr("distributed_consistent_cache._compute.wait_limits._TAKEOVER_SECONDS", 3600.0)
    cache: Cache[Any] = Cache(nodes=1)
    loop = asyncio.new_event_loop()
    has_started = asyncio.Event()

    async def hang() -> None:
        has_started.set()
        await asyncio.sleep(3600)

    async def main() -> Any:
        task = asyncio.create_task(AsyncCache(cache).get_or_compute("key", hang, ttl=60))
        await has_started.wait()
        return task

    task = loop.run_until_complete(main())
    if is_closed:
        loop.close()
    assert cache.get_or_compute("key", lambda: "computed", ttl=60) == "computed"
    if not is_closed:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            loop.run_until_complete(task)
        loop.close()


def test_blocking_call_computes_instead_of_waiting_for_a_task_of_its_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("distributed_consistent_cache._compute.wait_limits.WaitLimits.sleep", None)
    cache: Cache[Any] = Cache(nodes=1)

    async def main() -> None:
        may_end = asyncio.Event()
        task = asyncio.create_task(AsyncCache(cache).get_or_compute("key", may_end.wait, ttl=60))
        await asyncio.sleep(0)
        assert cache.get_or_compute("key", lambda: "value", ttl=60) == "value"
        may_end.set()
        assert await task == "value"

    asyncio.run(main())
