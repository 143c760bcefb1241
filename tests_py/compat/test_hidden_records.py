"""Checkpoints, group keys and the leases of refreshes, each in version 1.

`hidden_records.json` has four checkpoints, the group key of the tag "products" at timestamp 9 without a TTL, and the
lease of a refresh of the key "price".
"""

import json
from pathlib import Path

import pytest

from support.helpers import wait_until

from . import server_dump

RECORDS = json.loads((Path(__file__).parent / "hidden_records.json").read_text())
HEADER_BYTES = 31
# The format's mark, the timestamp and the lifetime.
VERSION_BYTES = 18


@pytest.fixture
def server():
    with server_dump.running(1) as (started,):
        yield started


def load(server, kind):
    """Store a record for a minute, and return its name and bytes."""
    name, record = RECORDS[kind]["name"], bytes.fromhex(RECORDS[kind]["record"])
    server.ask("SET", name, record, "EX", 60)
    return name, record


def test_new_checkpoint_replaces_the_lowest_stored_one(server):
    stored = {field: int(number) for field, number in RECORDS["checkpoints"].items()}
    oldest, *_, latest = sorted(stored, key=stored.get)
    for field, number in RECORDS["checkpoints"].items():
        server.ask("HSET", server_dump.METADATA_KEY, field, number)

    def read(field):
        return int(server.ask("HGET", server_dump.METADATA_KEY, field))

    with server_dump.connect([server]) as cache:
        cache.put("price", 3)
        wait_until(lambda: read(oldest) > stored[latest])
        assert read(latest) == stored[latest]


def test_stored_group_key_lets_a_new_tag_be_stored_and_is_written_alike(server):
    name, record = load(server, "group_key")
    with server_dump.connect([server]) as cache:
        cache.get_or_compute("page", lambda: cache.add_tags("products") or "stored", ttl=600)
        assert cache.get_value("page") == "stored"

        cache.clear_tag("products")
        written = server.ask("GET", name)
        assert cache.get(name.removeprefix("dcc:"))[1] > 9
        assert written[HEADER_BYTES:] == record[HEADER_BYTES:]


def test_stored_lease_holds_off_a_refresh_and_is_written_alike(server):
    with server_dump.connect([server]) as cache:
        # A value with less than `stale` left counts as stale.
        cache.set("price", "old", ttl=600)
        name, record = load(server, "refresh_lease")
        assert cache.get_or_compute("price", lambda: "new", ttl=60, stale=3600) == "old"

    server.ask("DEL", name)
    with server_dump.connect([server]) as cache:
        written = cache.get_or_compute("price", lambda: server.ask("GET", name), ttl=60, stale=3600)

    assert written[:VERSION_BYTES] == record[:VERSION_BYTES]
    # The holder's random number.
    assert written[HEADER_BYTES:].isdigit()
