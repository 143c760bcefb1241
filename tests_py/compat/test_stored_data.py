"""Data written by a released build opens whole, and the current build writes the same bytes for the same input."""

import json

import pytest

from distributed_consistent_cache import Cache, SerializationError

from . import sample_data, server_dump
from .record import FIXTURES, dump_fixed, save_fixed, signing

CHANGED = "The stored format changed, so released builds may not read it. See docs/compatibility.md."
# Its signatures do not cover the dictionary, so values that use one cannot be trusted. See docs/compatibility.md.
WEAKLY_SIGNED = FIXTURES / "2b6655f" / "snapshot-signed-zstd-dict.snapshot"
# They record the latest clears of tags. Releases up to 0.2.0 neither write nor read them.
GROUP_KEYS = {f"dcc:dcc:tag:dcc:function:clears:{number}" for number in range(16)}


def fixtures(pattern):
    """Run a test once for each fixture file that matches."""
    paths = sorted(set(FIXTURES.glob(f"*/{pattern}")) - {WEAKLY_SIGNED})
    assert paths, f"no fixture matches {pattern}"
    return pytest.mark.parametrize("path", paths, ids=lambda path: f"{path.parent.name}/{path.stem}")


def snapshot_facts(path):
    return json.loads(path.with_name("snapshots.json").read_bytes())[path.stem.removeprefix("snapshot-")]


def check_snapshot(cache, facts):
    keys = sample_data.check_entries(cache, facts["compression"] is not None, facts)
    if facts["compression"] == "zstd-dict":
        keys |= sample_data.check_with_dictionary(cache)
    if facts["features"]:
        sample_data.check_features(cache)
    else:
        assert set(cache) == keys


@fixtures("snapshot-*.snapshot")
def test_a_released_snapshot_loads_whole(path):
    facts = snapshot_facts(path)
    with Cache.load(path, **signing(facts)) as cache:
        assert (len(cache.nodes()), cache.replicas) == (3, 2)
        assert (cache.restored.superseded, cache.restored.too_large) == (0, 0)
        check_snapshot(cache, facts)


@fixtures("snapshot-*zstd-dict.snapshot")
def test_a_released_snapshot_restores_whole_onto_a_server(path):
    facts = snapshot_facts(path)
    with server_dump.running(1) as started, server_dump.connect(started, **signing(facts)) as cache:
        cache.restore(path)
        check_snapshot(cache, facts)


@fixtures("snapshot-signed*.snapshot")
def test_a_released_signature_is_rejected_with_another_key(path):
    with Cache.load(path, signing_key=b"another key of enough bytes") as cache, pytest.raises(SerializationError):
        cache.get("int")


def test_only_values_with_an_unsigned_dictionary_are_rejected():
    with Cache.load(WEAKLY_SIGNED, signing_key=sample_data.SIGNING_KEY) as cache:
        with pytest.raises(SerializationError, match="does not cover its dictionary"):
            cache.get("user:1")
        assert cache.get("int")[0] == sample_data.VALUES["int"]
        assert cache.get_or_compute("user:1", lambda: "computed again", ttl=60) == "computed again"


@fixtures("servers-*.json")
def test_released_server_data_opens_whole(path):
    facts = json.loads(path.read_bytes())
    with server_dump.running(facts["servers"]) as started:
        server_dump.load(facts["dumps"], started)
        # Only the first URL: the client must read the other members from the stored membership record.
        with server_dump.connect(started[:1], **signing(facts)) as cache:
            assert sorted(server.address for server in cache.servers()) == [server.url for server in started]
            # Newly started servers need a resync, as after any restart.
            assert cache.sync().converged
            assert cache.get("before clear") == sample_data.MISS
            sample_data.check_entries(cache, True, facts)
            sample_data.check_features(cache)


@fixtures("servers-single.json")
def test_a_released_single_server_stays_alone_when_a_client_names_a_second_server(path):
    facts = json.loads(path.read_bytes())
    with server_dump.running(2) as started:
        server_dump.load(facts["dumps"], started[:1])
        with server_dump.connect(started) as cache:
            assert [server.address for server in cache.servers()] == [started[0].url]
            assert cache.sync().converged
            sample_data.check_entries(cache, True, facts)


def without_save_time(snapshot):
    """Return a snapshot in hex, without the time of the save and the header's checksum, which covers it."""
    return (snapshot[:12] + snapshot[20:52] + snapshot[60:]).hex(" ", -8)


@fixtures("fixed-*.snapshot")
def test_a_snapshot_has_the_released_bytes(path, tmp_path):
    save_fixed(tmp_path / "current", {"signed": "signed" in path.stem})
    assert without_save_time((tmp_path / "current").read_bytes()) == without_save_time(path.read_bytes()), CHANGED


def records(dumps):
    """Return each server's entries and tombstones. A fleet's membership record counts too: its clients share it."""
    ignored = {server_dump.METADATA_KEY} | (set() if len(dumps) > 1 else {server_dump.MEMBERSHIP_KEY})
    return [{key: dump["keys"][key].get("string") for key in dump["keys"].keys() - ignored} for dump in dumps]


@fixtures("fixed-servers-*.json")
def test_records_have_the_released_names_bytes_and_servers(path):
    facts = json.loads(path.read_bytes())
    with server_dump.running(facts["servers"]) as started:
        assert records(dump_fixed(started, facts)) == records(server_dump.relocated(facts["dumps"], started)), CHANGED


@fixtures("nested-*.json")
def test_released_dependencies_and_epoch_still_decide_what_is_a_hit(path):
    facts = json.loads(path.read_bytes())
    with server_dump.running(facts["servers"]) as started:
        server_dump.load(facts["dumps"], started)
        with server_dump.connect(started, **signing(facts)) as cache:
            assert cache.sync().converged
            assert (cache.get_value("result before epoch"), cache.get_value("value before epoch")) == (None, 2)
            sample_data.check_dependencies(cache)


@fixtures("nested-single*.json")
def test_released_results_are_misses_after_a_restart_and_stored_values_stay(path):
    facts = json.loads(path.read_bytes())
    with server_dump.running(1) as started:
        server_dump.load(facts["dumps"], started)
        server_dump.restart(started)
        with server_dump.connect(started, **signing(facts)) as cache:
            assert (cache.get_value("value before epoch"), cache.get_value("outer key")) == (2, None)


def shared_names(dumps):
    """Return the generation keys and delete records of each server. Releases must agree on their names."""
    # The keys of a namespace contain its random generation.
    return [{key for key in dump["keys"] if key.startswith("dcc:dcc:") and "shop" not in key} for dump in dumps]


@fixtures("nested-*.json")
def test_generation_keys_and_delete_records_have_the_released_names(path):
    facts = json.loads(path.read_bytes())
    with server_dump.running(facts["servers"]) as started:
        with server_dump.connect(started, guard_sets=True, **signing(facts)) as cache:
            sample_data.write_dependencies(cache)
            replicas = cache.replicas
        written = shared_names(map(server_dump.dump, started))

    released = shared_names(facts["dumps"])
    added = GROUP_KEYS.difference(*released)
    assert [names - added for names in written] == released, CHANGED
    assert {sum(key in names for names in written) for key in GROUP_KEYS} == {replicas}, CHANGED
