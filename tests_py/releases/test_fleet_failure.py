"""Workers of both releases share a fleet while a key's only replica is away."""

import contextlib

import pytest

from compat import server_dump
from compat.sample_data import SIGNING_KEY

from .builds import MARKS, NEW, OLD, Worker

pytestmark = MARKS

KEYS = [f"row:{number}" for number in range(90)]
STATES = "sorted(server.state for server in cache.servers())"
READ = "cache.get_many(keys, read_quorum='one')"


@pytest.mark.parametrize("failure", ["pause", "restart"])
@pytest.mark.parametrize("repairer", [OLD, NEW], ids=["old repairs", "new repairs"])
def test_writes_on_a_stand_in_reach_the_workers_of_both_releases(repairer, failure):
    expected = dict.fromkeys(KEYS[::2], ("new", 2))

    with server_dump.running(3) as servers, contextlib.ExitStack() as stack:

        def start(build):
            return Worker(build, servers, replicas=1, signing_key=SIGNING_KEY, timeout=2)

        staying = stack.enter_context(start(repairer))
        staying.sees(STATES, ["live"] * 3)
        staying("cache.put_many(dict.fromkeys(keys, 'old'), 1)", keys=KEYS)

        with start(NEW) as writer:
            if failure == "pause":
                servers[0].stop()
            else:
                servers[0].kill()
            assert writer("all(cache.put(key, 'new', 2) for key in keys)", keys=KEYS[::2])
            writer("[cache.remove(key, 2) for key in keys]", keys=KEYS[1::2])
            assert writer(READ, keys=KEYS) == expected
            # Another worker may miss the keys of the failed server, but reads no old value.
            assert staying(READ, keys=KEYS).items() <= expected.items()
            staying.sees(STATES, ["down", "live", "live"])

        if failure == "pause":
            servers[0].resume()
        else:
            servers[0].start()
        staying.sees(STATES, ["live"] * 3)

        for build in (OLD, NEW):
            with start(build) as reader:
                reader.sees(READ, expected, keys=KEYS)
