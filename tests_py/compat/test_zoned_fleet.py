"""A fleet whose membership record has format 2 opens whole, and each key is still placed where it is stored."""

import json

import pytest

from support.zones import wait_until_settled

from . import server_dump
from .zoned_fleet import FIXTURE, ROWS, ZONES


@pytest.fixture
def started():
    with server_dump.running(len(ZONES)) as servers:
        yield servers


def dumps(state):
    return json.loads(FIXTURE.read_bytes())[state]


def test_a_stored_fleet_keeps_its_zones_and_its_placement(started):
    stored = dumps("settled")
    assert bytes.fromhex(stored[0]["keys"][server_dump.MEMBERSHIP_KEY]["string"]).startswith(b"dcc-fleet 2 ")
    server_dump.load(stored, started)

    with server_dump.connect(started[:1]) as cache:
        assert cache.sync().converged
        assert [server.zone for server in cache.servers()] == list(ZONES)
        assert cache.get_many(ROWS) == ROWS
        for key in ROWS:
            holders = [number for number, dump in enumerate(stored) if f"dcc:{key}" in dump["keys"]]
            assert sorted(cache.owners(key)) == holders


@pytest.mark.fault
def test_a_stored_change_of_zones_and_replicas_is_completed(started):
    server_dump.load(dumps("changing"), started)

    with server_dump.connect(started[:1]) as cache:
        wait_until_settled(cache)
        assert ([server.zone for server in cache.servers()], cache.replicas) == (list("aabcd"), 3)
        assert cache.get_many(ROWS, read_quorum=3) == ROWS
