"""Counters that the server adds to."""

import pickle
import threading
import time
import uuid

import pytest

from distributed_consistent_cache import Cache, QuorumError, SerializationError
from support import servers
from support.helpers import wait_until
from support.rewriting_proxy import RewritingProxy

KEY = "a key for these tests"
# The header, the flag and the signature.
SIGNED_BYTES = 31 + 1 + 16


@pytest.fixture(scope="module")
def server():
    server = servers.Server()
    yield server
    server.kill()


@pytest.fixture(params=[KEY, None], ids=["signed", "unsigned"])
def options(request, server):
    server.ask("FLUSHALL")
    return {"signing_key": request.param} if request.param else {}


@pytest.fixture
def cache(server, options, connect):
    with connect(server.url, near=None, **options) as cache:
        yield cache


@pytest.fixture
def signed(server, connect):
    server.ask("FLUSHALL")
    with connect(server.url, near=None, signing_key=KEY) as cache:
        yield cache


EDGES = [0, 1, -1, 255, 256, 65_536, 2**31 - 1, -(2**31), 2**32 - 1, 2**32, 2**53 + 1, 2**63 - 1, -(2**63), 2**70]


def test_sums_are_exact_at_the_edges_of_every_integer_size(cache):
    for start in EDGES:
        for by in EDGES:
            cache.put("count", start)
            assert [cache.incr("count", by), cache.incr("count", by)] == [start + by, start + 2 * by]
            assert cache.get("count")[0] == start + 2 * by


def test_counter_keeps_its_ttl_and_counts_its_versions(cache, server):
    cache.put("count", 1, 2**31 - 2, ttl=100)
    for step in (1, 2, 3):
        assert cache.incr("count", ttl=5000) == 1 + step
        assert cache.get("count") == (1 + step, 2**31 - 2 + step)
    assert 50 < cache.ttl("count") <= 100
    assert 50_000 < server.ask("PTTL", "dcc:count") <= 110_000
    assert cache.put("count", "next", 2**31 + 2)


def test_counter_restarts_after_a_clear_that_the_client_has_not_seen(cache, server, options, connect):
    assert cache.incr("count", 10) == 10
    with connect(server.url, **options) as other:
        other.clear()
        assert [cache.incr("count"), other.incr("count"), cache.incr("count")] == [1, 2, 3]


def test_counter_cancels_a_running_fill(cache):
    assert cache.get_or_compute("count", lambda: cache.incr("count") and "late", ttl=60) == 1
    assert cache.get("count")[0] == 1


def test_counter_survives_a_snapshot(cache, options, tmp_path):
    cache.incr("count", 40)
    cache.incr("count", 2)
    cache.save(tmp_path / "snapshot")
    with Cache(1, **options) as nodes:
        nodes.restore(tmp_path / "snapshot")
        assert nodes.get("count") == cache.get("count")
        assert nodes.incr("count") == 43


def test_distant_client_is_not_starved_by_a_near_one(cache, server, options, connect):
    class Distant(RewritingProxy):
        def forward(self, data):
            time.sleep(0.01)
            return data

    done, near_counts = threading.Event(), []

    def count():
        while not done.is_set():
            near_counts.append(cache.incr("count"))

    cache.put("count", 0)
    thread = threading.Thread(target=count)
    thread.start()
    try:
        with Distant(server, rb"(?!)", b"") as proxy, connect(proxy.url, **options) as distant:
            counts = [distant.incr("count") for _ in range(10)]
    finally:
        done.set()
        thread.join()
    assert sorted(counts + near_counts) == list(range(1, 11 + len(near_counts)))


def test_fleet_adds_on_one_replica_and_copies_the_sum(options, connect):
    started, prefix = servers.three(), f"{uuid.uuid4().hex}:"
    with connect([of.url for of in started], replicas=3, prefix=prefix, **options) as fleet:
        assert [fleet.incr("count", ttl=100, write_quorum="all") for _ in range(4)] == [1, 2, 3, 4]
        records = [of.ask("GET", f"{prefix}count") for of in started]
        assert {record[-13:] for record in records} == {b"\x80\x05\x8a\x08\x04" + bytes(7) + b"."}
        assert 50 < fleet.ttl("count") <= 100
        for replica in started:
            replica.ask("DEL", f"{prefix}count")
            assert fleet.incr("count", 0, write_quorum="all") == 4, "another replica still has it"


def test_counter_is_readable_with_the_next_signing_key_and_then_signed_with_it(signed, server, connect):
    signed.incr("count", 5)
    with connect(server.url, signing_key=["the next key of the site", KEY]) as both:
        assert both.incr("count") == 6
    with connect(server.url, signing_key="the next key of the site") as only_next:
        assert only_next.incr("count") == 7


def test_signature_of_a_counter_is_valid_for_no_other_key(signed, server):
    signed.incr("count")
    server.ask("SET", "dcc:balance", server.ask("GET", "dcc:count"))
    for call in (signed.get, signed.incr):
        with pytest.raises(SerializationError, match="signature"):
            call("balance")


@pytest.mark.parametrize(
    "body",
    [
        pickle.dumps("text", 2),
        b"cos\ngetpid\n)R.",
        b"\x80\x05\x8a\x08" + bytes(8) + b"0N.",
        b"\x80\x05\x8a\x00" + b"0N" * 4 + b".",
    ],
)
def test_signature_of_a_counter_admits_nothing_but_a_number(signed, server, body):
    signed.incr("count")
    server.ask("SET", "dcc:count", server.ask("GET", "dcc:count")[:SIGNED_BYTES] + body)
    for call in (signed.get, signed.incr):
        with pytest.raises(SerializationError):
            call("count")


def test_signed_integer_cannot_be_turned_into_a_counter_from_outside(signed, server):
    signed.incr("count")
    signed.put("balance", 2**62)
    counter, balance = server.ask("GET", "dcc:count"), server.ask("GET", "dcc:balance")
    server.ask("SET", "dcc:balance", balance[:31] + counter[31:32] + balance[32:SIGNED_BYTES] + counter[SIGNED_BYTES:])
    for call in (signed.get, signed.incr):
        with pytest.raises(SerializationError, match="signature"):
            call("balance")


@pytest.mark.fault
def test_increment_without_a_majority_leaves_the_counter_unchanged(start_server):
    """In a network partition, that sum would replace those of the majority."""
    started = [start_server() for _ in range(3)]
    options = {"replicas": 3, "write_quorum": "majority", "read_quorum": "majority", "timeout": 20}
    with Cache.connect([server.url for server in started], **options) as cache:
        assert cache.incr("visits") == 1
        cache.sync()
        for server in started[:2]:
            server.kill()
        wait_until(lambda: sum(server.state == "down" for server in cache.servers()) == 2)

        # A client that is still recovering reads first, and fails on that. So keep trying.
        for _ in range(10):
            with pytest.raises(QuorumError):
                cache.incr("visits")
            time.sleep(0.2)
        assert cache.get("visits", read_quorum="one")[0] == 1
