"""Checkpoints, group keys and the leases of refreshes, each in version 1.

Each file has four checkpoints, the group key of the tag "products", and the lease of a refresh of the key "price".
`hidden_records.json` is from a build before 0.3.0, and the others are from releases.
"""

import json
from pathlib import Path

import pytest

from support.helpers import wait_until

from . import server_dump
from .record import FIXTURES

PATHS = [Path(__file__).parent / "hidden_records.json", *sorted(FIXTURES.glob("*/hidden-records.json"))]
HEADER_BYTES = 31
# The format's mark, the timestamp and the lifetime.
VERSION_BYTES = 18
# Those bytes for timestamp 9 without a TTL.
OLD_VERSION = bytes.fromhex("dcc1 0000000000000012 000007ffffffffff")


@pytest.fixture(params=PATHS, ids=lambda path: path.parent.name)
def records(request):
    return json.loads(request.param.read_text())


@pytest.fixture
def server():
    with server_dump.running(1) as (started,):
        yield started


def load(server, stored, version=b""):
    """Store a record for a minute, with other first bytes if `version` is given. Return its name and bytes."""
    name = stored["name"]
    record = version + bytes.fromhex(stored["record"])[len(version) :]
    server.ask("SET", name, record, "EX", 60)
    return name, record


def test_new_checkpoint_replaces_the_lowest_stored_one(server, records):
    stored = {field: int(number) for field, number in records["checkpoints"].items()}
    oldest, *_, latest = sorted(stored, key=stored.get)
    for field, number in records["checkpoints"].items():
        server.ask("HSET", server_dump.METADATA_KEY, field, number)

    def read(field):
        return int(server.ask("HGET", server_dump.METADATA_KEY, field))

    with server_dump.connect([server]) as cache:
        cache.put("price", 3)
        wait_until(lambda: read(oldest) > stored[latest])
        assert read(latest) == stored[latest]


def test_stored_group_key_lets_a_new_tag_be_stored_and_is_written_alike(server, records):
    # Whatever the date, the clear must be in the past, and its record must not have expired.
    name, record = load(server, records["group_key"], OLD_VERSION)
    with server_dump.connect([server]) as cache:
        cache.get_or_compute("page", lambda: cache.add_tags("products") or "stored", ttl=600)
        assert cache.get_value("page") == "stored"

        cache.clear_tag("products")
        written = server.ask("GET", name)
        assert cache.get(name.removeprefix("dcc:"))[1] > 9
        assert written[HEADER_BYTES:] == record[HEADER_BYTES:]


def test_stored_lease_holds_off_a_refresh_and_is_written_alike(server, records):
    with server_dump.connect([server]) as cache:
        # A value with less than `stale` left counts as stale.
        cache.set("price", "old", ttl=600)
        name, record = load(server, records["refresh_lease"])
        assert cache.get_or_compute("price", lambda: "new", ttl=60, stale=3600) == "old"

    server.ask("DEL", name)
    with server_dump.connect([server]) as cache:
        written = cache.get_or_compute("price", lambda: server.ask("GET", name), ttl=60, stale=3600)

    assert written[:VERSION_BYTES] == record[:VERSION_BYTES]
    # The holder's random number.
    assert written[HEADER_BYTES:].isdigit()
