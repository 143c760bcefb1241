"""A `RecursionError` at any point of an awaited call leaves the event loop's connection usable."""


def test_calls_are_answered_after_one_has_met_the_recursion_limit(run_program, start_server):
    output = run_program(f"""
        import asyncio, sys
        from distributed_consistent_cache import AsyncCache

        async def get_at_depth(cache, depth):
            return await (get_at_depth(cache, depth - 1) if depth else cache.get("key"))

        async def main():
            cache = await AsyncCache.from_url({start_server().url!r}, near=None, timeout=20)
            await cache.put("key", "value", 1)
            outcomes = set()

            sys.setrecursionlimit(100)
            for depth in range(100):
                try:
                    await get_at_depth(cache, depth)
                    outcomes.add("answered")
                except RecursionError:
                    outcomes.add("raised")
                assert await cache.get("key") == ("value", 1)
            print(*sorted(outcomes))

        asyncio.run(main())
    """)

    assert output == "answered raised\n"
