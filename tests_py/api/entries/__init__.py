"""A cache under asyncio, on real event loops and servers."""
