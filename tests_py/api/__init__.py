"""Parts of the Python API: memoized keys, pickles, waiting, asyncio and greenlets."""
