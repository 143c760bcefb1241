"""Workers of both releases read each other's ties, drops and marks."""

import time

import pytest

from .builds import MARKS, NEW, OLD, Worker

pytestmark = MARKS


@pytest.mark.parametrize("count", [1, 3], ids=["server", "fleet"])
def test_each_release_reads_the_versions_of_the_other(start_server, count):
    servers = [start_server() for _ in range(count)]
    recent = time.time_ns() // 1000

    with Worker(OLD, servers) as old, Worker(NEW, servers) as new:
        for version in (5, recent):
            names = {"key": f"row:{version}", "version": version}
            for change in range(6):
                assert new("cache.put(key, change, version)", change=change, **names)
            old.sees("cache.get(key)", (5, version), **names)

            assert new("cache.delete(key)", **names)
            old.sees("cache.get(key), key in list(cache)", ((None, -1), False), **names)
            assert not old("cache.put(key, 'older', version - 1)", **names)

            assert old("cache.put(key, 'next', version + 1)", **names)
            assert not new("cache.put(key, 'older', 1)", **names)
            new.sees("cache.get(key)", ("next", version + 1), **names)

        assert new("cache.set('set', 1), cache.incr('set'), cache.touch('set', 60)") == (True, 2, True)
        assert old("cache.incr('set')") == 3

        # A record without a mark may be a `set`, so its delete must still reject a value from before it.
        assert old("cache.set('report', 'first')")
        as_of = old("cache.now()")
        assert new("cache.delete('report')")
        assert not old("cache.put('report', 'outdated', as_of)", as_of=as_of)

        assert old("cache.get_or_compute('result', lambda: 'old', ttl=60)") == "old"
        assert not new("cache.put('result', 'new', 2)")
        old.sees("cache.get_or_compute('result', lambda: 'new', ttl=60)", "new")
