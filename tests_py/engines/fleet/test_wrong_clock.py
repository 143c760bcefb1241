"""A client with a wrong clock learns the servers' time, also if one of them is silent."""

import pytest

from support.shifted_clock import NEEDS_A_SHIM, run_shifted

pytestmark = [NEEDS_A_SHIM, pytest.mark.timing(alone=True)]

SCRIPT = """
    import os, pathlib, sys, time
    pathlib.Path(os.environ["SHIFT_FILE"]).write_text("-3600")
    from distributed_consistent_cache import Cache
    with Cache.connect(sys.argv[1:], unsigned=True, timeout=1, connect_timeout=1) as cache:
        behind = time.time() + 3600 - cache.now() / 1e6
        assert abs(behind) < 0.3, behind
"""


@pytest.mark.parametrize("silent", [0, 2])
def test_new_client_follows_the_servers_clock_although_a_member_is_silent(start_server, tmp_path, silent, connect):
    members = [start_server() for _ in range(3)]
    urls = [member.url for member in members]
    connect(urls, unsigned=True).close()
    members[silent].ask("CLIENT", "PAUSE", 20_000, "WRITE")
    run_shifted(SCRIPT, tmp_path, *urls)
