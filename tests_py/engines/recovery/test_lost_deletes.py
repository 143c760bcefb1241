"""A delete that the servers have applied, and whose replies are lost."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import CacheError
from faults.proxy import Proxy, calls_script
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until

# A retry also covers the writes that a faster clock may have dated after its call.
BEYOND_CLOCK_ERROR_SECONDS = 0.5


class LosingReplies(Proxy):
    is_armed = False

    def forward(self, piece):
        if self.is_armed and calls_script(piece, b"dcc:lock"):
            self.is_armed = False
            self.stalled = "replies"
        return piece


def test_lock_release_whose_reply_is_lost_does_not_delete_the_next_holders_lock(site):
    other = site.connect(near=None)
    with contextlib.ExitStack() as stack:
        proxies = [
            stack.enter_context(LosingReplies(server.socket, f"{server.socket}-proxy")) for server in site.servers
        ]
        cache = stack.enter_context(open_cache([f"{server.url}-proxy" for server in site.servers], near=None))
        wait_until_live(cache)
        assert cache.add("lock", "first")

        for proxy in proxies:
            proxy.is_armed = True
        release = stack.enter_context(ThreadPoolExecutor(1)).submit(cache.delete, "lock")
        wait_until(lambda: "lock" not in other)
        time.sleep(BEYOND_CLOCK_ERROR_SECONDS)
        assert other.add("lock", "second")

        for proxy in proxies:
            proxy.drop_silently()
            proxy.cut()
        with pytest.raises(CacheError):
            release.result()
        for proxy in proxies:
            proxy.heal()
        assert cache.wait_for_invalidations(60)

    assert other.get_value("lock") == "second"
