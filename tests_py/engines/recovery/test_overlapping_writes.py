"""Writes of one key that reach a fleet's replicas in different orders take effect once, in the coordinator's order."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from faults.proxy import Proxy, calls_script
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until

# How far two clients' estimates of the servers' time may differ: `OFFSET_JITTER_US` in `protocol/record.rs`.
CLOCK_JITTER_US = 10_000


class Gate(Proxy):
    """Delays the next script call that names a key."""

    def __init__(self, server):
        self.server = server
        self.key = None
        self.has_arrived = threading.Event()
        self.is_open = threading.Event()
        super().__init__(server.socket, f"{server.socket}-proxy")

    def forward(self, piece):
        if self.key and calls_script(piece, self.key.encode()):
            self.key = None
            self.has_arrived.set()
            self.is_open.wait()
        return piece

    def record(self, key):
        return self.server.ask("GET", f"dcc:{key}")

    @contextlib.contextmanager
    def delaying(self, call, key, *args):
        """Start a call, whose write to this server waits for the end of the block."""
        self.has_arrived.clear()
        self.is_open.clear()
        self.key = key
        with ThreadPoolExecutor(1) as pool:
            try:
                result = pool.submit(call, key, *args)
                wait_until(self.has_arrived.is_set)
                yield result
            finally:
                self.is_open.set()


class Fleet:
    """Two servers, two clients, and a key with the value 100 that is read from the server that does not coordinate."""

    def __init__(self, stack, site):
        gates = [stack.enter_context(Gate(server)) for server in site.servers]
        urls = [f"{server.url}-proxy" for server in site.servers]
        self.urls = urls
        self.cache = stack.enter_context(open_cache(urls, near=None))
        self.other = stack.enter_context(open_cache(urls, near=None))
        wait_until_live(self.cache)
        wait_until_live(self.other)

        # An add reaches the other replica only after the coordinator has stored it.
        with gates[0].delaying(self.other.add, "probe", 1):
            follower = 0 if gates[1].record("probe") else 1
        self.follower = gates[follower]
        self.coordinator = gates[1 - follower]

        (follower_id,) = (server.id for server in self.cache.servers() if server.url == urls[follower])
        keys = (f"visits:{number}" for number in itertools.count())
        self.key = next(key for key in keys if self.cache.owners(key)[0] == follower_id)
        self.cache.set(self.key, 100)

    @contextlib.contextmanager
    def delaying(self, gate, call, *args):
        """In the block, the other server has the write, and the other client's clock is past it."""
        rest = self.follower if gate is self.coordinator else self.coordinator
        before = rest.record(self.key)
        with gate.delaying(call, self.key, *args) as result:
            wait_until(lambda: rest.record(self.key) != before)
            self.pass_time()
            yield result

    def pass_time(self):
        sent_at = self.cache.now()
        wait_until(lambda: self.other.now() > sent_at)

    def wait(self, microseconds):
        until = self.cache.now() + microseconds
        wait_until(lambda: self.cache.now() > until)

    def contend(self):
        with self.follower.delaying(self.cache.incr, self.key):
            self.other.set(self.key, 100)


@pytest.fixture
def fleet(start):
    with contextlib.ExitStack() as stack:
        yield Fleet(stack, start(2))


def test_slow_set_does_not_undo_an_increment_of_its_value(fleet):
    with fleet.delaying(fleet.follower, fleet.cache.set, 200) as is_stored:
        assert fleet.other.incr(fleet.key) == 201
    assert is_stored.result()
    assert fleet.other.get_value(fleet.key) == 201


def test_key_stays_deleted_if_an_earlier_set_reaches_one_replica_after_the_delete(fleet):
    with fleet.delaying(fleet.follower, fleet.cache.set, 200):
        assert fleet.other.delete(fleet.key)
    assert fleet.key not in fleet.other


def test_set_overwrites_a_value_from_a_faster_clock_even_if_the_coordinator_evicted_it(fleet):
    fleet.other.put(fleet.key, "earlier", fleet.other.now() + 3_000_000)
    # A newer record from the set's own millisecond may be a swap of its value, so the set would raise.
    fleet.wait(2 * CLOCK_JITTER_US)
    fleet.coordinator.server.ask("DEL", f"dcc:{fleet.key}")
    assert fleet.cache.set(fleet.key, "later")
    assert fleet.other.get_value(fleet.key) == "later"


@pytest.mark.fault
def test_slow_delete_returns_true_even_if_the_coordinator_has_evicted_the_value(fleet):
    fleet.coordinator.server.ask("DEL", f"dcc:{fleet.key}")
    with fleet.follower.delaying(fleet.cache.delete, fleet.key) as is_deleted:
        # Over twice the time for which a put may be in flight.
        fleet.wait(2_100_000)
    assert is_deleted.result()


@pytest.mark.parametrize("late", ["follower", "coordinator"])
def test_exactly_one_of_two_concurrent_deletes_returns_true(fleet, late):
    with getattr(fleet, late).delaying(fleet.cache.delete, fleet.key) as first:
        second = fleet.other.delete(fleet.key)
    assert first.result() != second


def test_client_whose_add_was_rejected_can_read_the_winning_value(fleet):
    fleet.cache.delete(fleet.key)
    with fleet.delaying(fleet.follower, fleet.cache.add, "holder"):
        assert not fleet.other.add(fleet.key, "second")
        assert fleet.other.get_value(fleet.key) == "holder"


def test_contended_set_is_not_read_before_the_coordinator_has_it(fleet):
    fleet.contend()
    with fleet.coordinator.delaying(fleet.cache.set, fleet.key, 200):
        assert fleet.other.get_value(fleet.key) == 100
        assert fleet.other.incr(fleet.key) == 101
    assert fleet.other.get_value(fleet.key) == 200


@pytest.mark.parametrize("is_contended", [False, True])
def test_delete_does_not_lose_to_a_replace(fleet, is_contended):
    if is_contended:
        fleet.contend()
    with fleet.coordinator.delaying(fleet.cache.delete, fleet.key) as is_deleted:
        fleet.pass_time()
        assert fleet.other.replace(fleet.key, "replaced")
    assert is_deleted.result()
    assert fleet.key not in fleet.other


def test_contention_on_one_key_does_not_make_sets_of_others_wait_for_the_coordinator(fleet):
    fleet.contend()
    with fleet.coordinator.delaying(fleet.cache.set, "page:1", "text"):
        wait_until(lambda: fleet.follower.record("page:1"))


@pytest.mark.fault
def test_delayed_repair_does_not_restore_an_old_value_after_the_newer_one_has_expired(fleet):
    def lose_and_repair(key):
        fleet.follower.server.ask("DEL", f"dcc:{key}")
        fleet.cache.sync()

    with fleet.follower.delaying(lose_and_repair, fleet.key):
        # The repair of either client may be the one that is delayed.
        writer = open_cache(fleet.urls, near=None)
        writer.set(fleet.key, "brief", ttl=0.01)
        wait_until(lambda: not fleet.follower.record(fleet.key) and not fleet.coordinator.record(fleet.key))

    with writer:
        writer.sync()
        assert fleet.key not in writer
