"""The previous release follows changes of zones."""

import json

import pytest

from support.connecting import wait_until_live
from support.in_process import dccache
from support.zones import ZonedServers

from .builds import MARKS, OLD, Worker

pytestmark = MARKS

KEYS = [f"row:{number}" for number in range(100)]
LABELS = ("0=a", "1=b", "2=c")
READ = "len(cache.get_many(keys, read_quorum='one'))"


def run(fleet, *arguments):
    done = dccache("fleet", *arguments, "--json", "--server", fleet.plain_urls[0])
    return done.returncode, json.loads(done.stdout)


def formats(fleet):
    return {server.ask("GET", "dcc:~ring").split()[1] for server in fleet.servers}


@pytest.mark.slow
def test_an_old_worker_keeps_every_key_when_zones_are_added_and_removed_again(start_server, connect):
    fleet = ZonedServers(start_server, "abc")

    with Worker(OLD, fleet.servers) as old:
        old.sees("cache.sync().converged", True)
        old("cache.put_many(dict.fromkeys(keys, 1))", keys=KEYS)

        assert run(fleet, "zones", *LABELS)[0] == 0
        assert formats(fleet) == {b"2"}
        old.sees("{server.zone for server in cache.servers()}", set("abc"))
        old.sees(READ, len(KEYS), keys=KEYS)

    assert run(fleet, "replicas", "3")[0] == 0
    for server in fleet.servers:
        server.ask("SAVE")

    assert run(fleet, "zones", "--none")[0] == 0
    assert formats(fleet) == {b"1"}
    for server in fleet.servers:
        server.ask("SAVE")

    with Worker(OLD, fleet.servers) as old:
        fleet.servers[1].kill()
        fleet.servers[1].start(saved=True)
        old.sees("cache.sync().converged", True)
        assert old(f"{READ}, cache.replicas", keys=KEYS) == (len(KEYS), 3)

        new = connect(fleet.plain_urls)
        wait_until_live(new)
        old("cache.delete(keys[0])", keys=KEYS)
        assert len(new.get_many(KEYS)) == len(KEYS) - 1


@pytest.mark.slow
def test_a_new_client_repairs_a_server_that_has_loaded_a_snapshot_with_zones(start_server, connect):
    fleet = ZonedServers(start_server, "abc")
    with connect(fleet.urls) as cache:
        wait_until_live(cache)
        cache.put_many(dict.fromkeys(KEYS, 1))
    fleet.servers[1].ask("SAVE")
    assert run(fleet, "zones", "--none")[0] == 0

    fleet.servers[1].kill()
    fleet.servers[1].start(saved=True)
    assert formats(fleet) == {b"1", b"2"}

    assert run(fleet, "repair")[0] == 0
    assert formats(fleet) == {b"1"}
    with Worker(OLD, fleet.servers) as old:
        old.sees(READ, len(KEYS), keys=KEYS)
