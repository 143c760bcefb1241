"""Overflow records, the hints of stand-ins and the members of `local://`, each in version 1."""

import json
import time

import pytest
import sqlalchemy

from distributed_consistent_cache.contrib.sqlalchemy import track_transactions

from . import sample_records, server_dump
from .record import FIXTURES


@pytest.fixture(params=sorted(FIXTURES.glob("*/sample-records.json")), ids=lambda path: path.parent.name)
def released(request):
    return json.loads(request.param.read_bytes())


def dated_now(tombstone):
    """Return the bytes of a tombstone, with the present time as its timestamp."""
    now_us = time.time_ns() // 1000
    timestamp_and_kind = now_us << 1 | 1
    return tombstone[:2] + timestamp_and_kind.to_bytes(8) + tombstone[10:]


def test_stored_overflow_record_rejects_a_result_from_an_older_snapshot(released):
    stored = released["overflow"]
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)

    def read():
        with engine.connect() as connection:
            return connection.scalar(sqlalchemy.text("SELECT 1"))

    with server_dump.running(1) as (server,), server_dump.connect([server]) as cache:
        track_transactions(cache, engine, lag=30)
        server.ask("SET", stored["name"], dated_now(bytes.fromhex(stored["record"])))

        for key in ("deleted", "other"):
            assert cache.get_or_compute(key, read, ttl=60) == 1
        assert "deleted" not in cache
        assert "other" in cache


def test_overflow_record_has_the_released_name_and_size(released):
    written = sample_records.write_overflow_record()

    assert written["name"] == released["overflow"]["name"]
    assert len(written["record"]) == len(released["overflow"]["record"])


def test_stored_hints_hand_the_writes_of_a_stand_in_back(released):
    keys = sample_records.STAND_IN_KEYS
    with server_dump.running(2) as started:
        server_dump.load(released["stand_in"], started)

        with server_dump.connect(started, replicas=1) as cache:
            assert cache.sync().converged
            assert cache.get_many(keys) == dict.fromkeys(keys[::2], ("new", 2))


def hints(dumps):
    """Return the version in each hint for the first server. That of a generation key comes from the clock."""
    stored = dumps[1]["keys"]["dcc:~hints:0.1"]["hash"]
    return {key: None if "dcc:tag:" in key else bytes.fromhex(header)[:10] for key, header in stored.items()}


def test_hints_have_the_released_names_and_versions(released):
    # 0.4.0 invalidates these generation keys only for removes.
    of_puts = {f"dcc:dcc:tag:dcc:key:{{AKOB}}row:{number}": None for number in (0, 2, 6)}

    assert hints(sample_records.write_on_a_stand_in()) == hints(released["stand_in"]) | of_puts


@pytest.fixture(scope="module")
def local_members():
    return sample_records.write_local_members()


def test_members_of_a_local_cache_have_the_released_fields(released, local_members):
    assert local_members == released["local"]
