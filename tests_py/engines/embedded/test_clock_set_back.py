"""Setting the system clock back or forward does not change when values expire."""

from pathlib import Path

import pytest

from support.shifted_clock import NEEDS_A_SHIM, run_shifted

SCRIPT = """
    import os, sys, time
    from distributed_consistent_cache import Cache
    def shift(seconds):
        open(os.environ["SHIFT_FILE"], "w").write(str(seconds))
    cache = Cache(gossip_interval=None)
    began = time.time()
    cache.put("short, before", 1, ttl=1)
    cache.put("long, before", 1, ttl=3600)
    cache.put("by the clock", "before")
    as_of = cache.now()
    shift(int(sys.argv[1]))
    assert abs(time.time() - began - int(sys.argv[1])) < 60, "the clock is not set"
    cache.put("short, after", 1, ttl=1)
    cache.put("long, after", 1, ttl=3600)
    assert cache.put("by the clock", "after") and cache.get("by the clock")[0] == "after"
    assert cache.put("by the clock", "late", as_of) is False
    assert cache.now() > as_of
    assert 3500 < cache.ttl("long, before") <= 3600 and 3500 < cache.ttl("long, after") <= 3600
    until = time.monotonic() + 60
    while (cache.get("short, before")[1] != -1 or cache.get("short, after")[1] != -1) and time.monotonic() < until:
        time.sleep(0.05)
    assert cache.get("short, before") == cache.get("short, after") == (None, -1)
    assert "long, before" in cache and "long, after" in cache
    assert cache.remove("by the clock") and cache.put("by the clock", "again")
"""


UNSET = """
    import os, sys, time
    from distributed_consistent_cache import Cache
    def boot(seconds):
        open(os.environ["SHIFT_FILE"], "w").write(str(seconds - int(real)))
    real, path = time.time(), os.environ["SHIFT_FILE"] + ".snapshot"
    if sys.argv[1] == "save":
        boot(600)
        with Cache(gossip_interval=None) as cache:
            cache.put_many({"put": "old", "put many": "old", "removed": "old", "remove": "old"})
            cache.remove("removed")
            cache.save(path)
        sys.exit()
    boot(30)
    cache = Cache.load(path, gossip_interval=None)
    assert cache.put("put", "new") and cache.put("removed", "new")
    assert cache.put_many({"new": "new", "put many": "new"}) == []
    assert cache.remove("remove") and not cache.remove("remove")
    assert dict(cache.mapping()) == dict.fromkeys(["put", "removed", "new", "put many"], "new")

    cache.put("key", "by a clock that is set", timestamp=int(real * 1e6))
    assert cache.put("key", "new") and cache.get("key")[0] == "new", "the clock goes on from it"
"""


@NEEDS_A_SHIM
def test_writes_by_an_unset_clock_take_effect(tmp_path: Path) -> None:
    """A board without a clock of its own begins in 1970 whenever it is switched on."""
    for step in ("save", "load"):
        run_shifted(UNSET, tmp_path, step)


@NEEDS_A_SHIM
@pytest.mark.parametrize("seconds", [-600, -40 * 365 * 86_400, 86_400])
def test_expiry_is_unaffected_by_setting_the_system_clock(seconds: int, tmp_path: Path) -> None:
    run_shifted(SCRIPT, tmp_path, str(seconds))
