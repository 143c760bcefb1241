"""A server that evicts only keys with a TTL must be able to evict markers. Iteration hides those of functions."""

import pytest

from support import servers


@pytest.mark.parametrize("options", [{}, {"ttl": lambda _: 60}], ids=["default ttl", "ttl function"])
def test_generation_key_of_invalidate_all_expires_when_the_cache_has_a_default_ttl(options, connect):
    server = servers.Server()
    try:
        with connect(server.url, default_ttl=60) as cache:
            memoized = cache.memoize(**options)(lambda number: number)
            memoized(1)
            memoized.invalidate_all()
        (marker,) = server.ask("KEYS", "*dcc:function:*")
        assert server.ask("TTL", marker) > 60
    finally:
        server.kill()
        server.folder.cleanup()
