"""A value that only a stalled server has is not taken for missing, by a counter or by the holder of a lock."""

import contextlib
import contextvars

import pytest

from distributed_consistent_cache import CacheError, QuorumError
from support.connecting import wait_until_live
from support.helpers import wait_until


def states(cache):
    return sorted(server.state for server in cache.servers())


@pytest.fixture
def restart_in_stall(start_server, connect):
    """A cache with a counter at 50, of whose replicas one has restarted empty. Also the other, which stalls, and a
    context that holds a lock."""
    restarted, stalled = start_server(), start_server()
    cache = connect([restarted.url, stalled.url], replicas=2, write_quorum="one", timeout=2)
    wait_until_live(cache)
    cache.incr("logins", 50)
    holder = contextvars.Context()
    assert holder.run(cache.lock("job", ttl=600).acquire)

    stalled.stop()
    restarted.kill()
    restarted.start()
    wait_until(lambda: states(cache) == ["cold", "down"])
    return cache, stalled, holder


@pytest.mark.timing
def test_counter_does_not_start_again_while_its_last_replica_stalls(restart_in_stall):
    cache, stalled, holder = restart_in_stall
    with pytest.raises(CacheError):
        cache.incr("logins")
    with pytest.raises(CacheError):
        cache.add("logins", 0)
    with pytest.raises(QuorumError):
        holder.run(cache.get, "logins")

    stalled.resume()
    wait_until_live(cache)
    assert cache.incr("logins") == 51


@pytest.mark.timing
def test_counter_starts_again_if_its_last_replica_stays_silent(restart_in_stall):
    cache, *_ = restart_in_stall

    def starts_again():
        with contextlib.suppress(CacheError):
            return cache.incr("logins") == 1

    wait_until(starts_again)
