"""Stored counters, version 1. `counter_records.json` has the record of 42 at timestamp 9 under the key "count"."""

import json
from pathlib import Path

import pytest

from . import sample_data, server_dump

RECORDS = json.loads((Path(__file__).parent / "counter_records.json").read_text())


def without_write_time(record):
    return record[:24] + record[30:]


@pytest.mark.parametrize(("name", "options"), [("unsigned", {}), ("signed", {"signing_key": sample_data.SIGNING_KEY})])
def test_stored_counter_opens_and_is_written_alike(name, options):
    record = bytes.fromhex(RECORDS[name])
    with server_dump.running(1) as (server,), server_dump.connect([server], **options) as cache:
        server.ask("SET", "dcc:count", record)
        assert cache.get("count") == (42, 9)
        assert cache.incr("count") == 43
        server.ask("DEL", "dcc:count")
        cache.put("count", 41, 8)
        cache.incr("count")
        assert without_write_time(server.ask("GET", "dcc:count")) == without_write_time(record)
