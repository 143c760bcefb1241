"""A memoized function recurses as deep as the manual says, whatever its options and wherever it is."""

import pytest

PROGRAM = """
    import asyncio, threading
    from distributed_consistent_cache import Cache

    cache = Cache.from_url("memory://")
    memoize = {memoize}

    @memoize
    def blocking(number):
        return number and blocking(number - 1) + 1

    @memoize
    async def awaited(number):
        return number and await awaited(number - 1) + 1

    # An unoptimised build needs more stack.
    threading.stack_size(128 << 20)
    thread = threading.Thread(target=lambda: print(blocking(450), asyncio.run(awaited(450))))
    thread.start()
    thread.join()
"""


@pytest.mark.parametrize(
    "memoize",
    ["cache.memoize(ttl=60)", "cache.namespace('tree').memoize(ttl=60)", "cache.memoize(ttl=lambda _: 60)"],
    ids=["plain", "namespace", "ttl function"],
)
def test_memoized_function_recurses_450_levels(run_program, memoize):
    assert run_program(PROGRAM.format(memoize=memoize)) == "450 450\n"
