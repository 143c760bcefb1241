"""dogpile.cache's own tests of a backend pass on this one, and of all processes one creates a value."""

import uuid
from pathlib import Path
from typing import Any

import pytest
from dogpile.cache import CacheRegion, register_backend
from dogpile.cache.api import NO_VALUE

from distributed_consistent_cache import ManualClock
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.programs import RunProgram
from support.sources import PLACES, passed
from support.threads import RunThreads

BACKEND = "distributed_consistent_cache"
register_backend(BACKEND, "distributed_consistent_cache.contrib.dogpile", "Backend")


def region(location: str, **how: Any) -> CacheRegion:
    arguments = {"location": location, **how.pop("arguments", {})}
    return CacheRegion(**how).configure(BACKEND, arguments=arguments)


@pytest.mark.slow
@PLACES
def test_dogpiles_own_tests_pass(place: str) -> None:
    cases = Path(__file__).with_name("dogpile_cases.py")
    ran, left_out = passed(place, [], "-o", "markers=time_intensive", cases)
    assert ran >= 54
    assert left_out == 0


@pytest.mark.fault
@outside.needs("server")
def test_concurrent_misses_call_the_creator_once(run_program: RunProgram, run_threads: RunThreads) -> None:
    # On a busy machine the server may take its time to answer.
    name, options = uuid.uuid4().hex, {"timeout": 10}
    program = f"""
        import threading, uuid
        from distributed_consistent_cache import Cache
        from frameworks.dogpile.test_dogpile import region
        from support.helpers import wait_until

        asking = Cache.local("{name}", **{options})
        shared = region("local:{name}", arguments={options})

        def create():
            wait_until(lambda: len(asking.get_many(map(str, range(24)))) == 24)
            return uuid.uuid4().hex

        def ask(number):
            asking.put(str(number), True)
            found.append(shared.get_or_create("key", create))

        found = []
        threads = [threading.Thread(target=ask, args=[8 * %d + number]) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(*found)
    """
    printed = run_threads(3, lambda number: run_program(program % number))
    values = " ".join(printed).split()
    assert (len(values), len(set(values))) == (24, 1)


@pytest.mark.fault
@outside.needs("server")
def test_another_process_creates_the_value_if_the_lock_holder_dies(run_program: RunProgram) -> None:
    location = f"local:{uuid.uuid4().hex}"
    run_program(f"""
        import os
        from frameworks.dogpile.test_dogpile import region

        dying = region("{location}", arguments={{"lock_timeout": 2}})
        dying.get_or_create("key", lambda: os._exit(0))
    """)
    assert region(location).get_or_create("key", lambda: "created") == "created"


def test_value_stored_without_a_serializer_is_a_miss_with_one() -> None:
    plain = region("serializers")
    text = region("serializers", serializer=str.encode, deserializer=bytes.decode)
    plain.set("key", 1)
    assert (text.get("key"), text.get_multi(["key"])) == (NO_VALUE, [NO_VALUE])
    text.set("key", "one")
    assert (plain.get("key"), text.get("key")) == (NO_VALUE, "one")


def test_region_passes_its_arguments_on_to_the_cache() -> None:
    clock = ManualClock()
    plain = region("plain", arguments={"decode": "plain", "default_ttl": 60, "clock": clock})
    plain.set("key", {"rows": 12})
    assert plain.get("key") == {"rows": 12}
    clock.advance(60)
    assert plain.get("key") == NO_VALUE


@outside.needs("server")
def test_an_unreachable_region_calls_the_creator() -> None:
    server = servers.Server()
    one = region(server.url, arguments={"timeout": TIMEOUT_SECONDS})
    one.set("key", 1)
    assert one.get("key") == 1
    server.kill()
    assert one.get_or_create("none", lambda: 2) == 2
    assert one.get_or_create_multi(["none", "no"], lambda *keys: [3] * len(keys)) == [3, 3]
    one.delete_multi(["key", "none"])
    assert one.get_multi(["none"]) == [NO_VALUE]
    assert one.backend.failures.total() > 0
