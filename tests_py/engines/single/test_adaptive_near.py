"""A near cache drops the keys whose invalidations cost more than their hits save, and tries them again.

The rules and their times are tested in src/remote/near, without a clock. These tests use real listeners.
"""

import functools
import json
import os
import threading
import time
import warnings

import pytest

from distributed_consistent_cache.__main__ import main
from faults.proxy import Proxy
from support import servers, topologies
from support.helpers import wait_until


@pytest.fixture
def connect(connect, request):
    options = {"prefix": f"{request.node.name}-{os.getpid()}:", "unsigned": True, "report_interval": 0.1}
    return functools.partial(connect, **options)


def near(cache):
    return cache.stats().near


def listeners(server):
    return int(server.ask("INFO", "clients").partition(b"tracking_clients:")[2].split()[0])


def save_sessions(writer, *, until, meanwhile=lambda: None):
    def step():
        for number in range(20):
            writer.set(f"session:{number}", number)
        # On a slow machine a hit is worth hundreds of pushes. With a hit for each, listening to all keys would pay.
        meanwhile()
        return until()

    wait_until(step)


def is_hit(cache, read):
    before = near(cache).hits
    read()
    return near(cache).hits > before


def test_process_without_hits_stops_listening_until_it_would_have_hits(start, connect):
    server = start()
    writer, reader = connect(server.url, near=None), connect(server.url)
    fixed = connect(server.url, near_adaptive=False)
    assert (near(reader).prefixes, near(reader).reason) == (None, None)
    save_sessions(writer, until=lambda: near(reader).prefixes == [])
    assert "is paused" in near(reader).reason
    assert 'mostly for "session:"' in near(reader).reason
    assert near(reader).pushes >= 1000
    assert "is paused" in reader.explain("price").near
    wait_until(lambda: listeners(server) == 1)
    for price in range(50):
        writer.set("price", price)
        assert reader.get_value("price") == price
    assert (near(reader).hits, near(reader).keys, near(reader).trusted) == (0, 0, False)

    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if not child:
        os._exit(near(reader).prefixes is not None)
    assert os.waitpid(child, 0)[1] == 0, "a forked child starts with all keys"

    wait_until(lambda: is_hit(reader, lambda: [reader.get("price") for _ in range(200)]) and near(reader).hears_all)
    assert (near(reader).prefixes, listeners(server)) == (None, 2)
    writer.set("price", "new")
    wait_until(lambda: reader.get_value("price") == "new")
    assert near(fixed).prefixes is None
    assert near(fixed).pushes >= 1000


@pytest.mark.parametrize("kind", ["single", "cluster", "fleet"])
def test_key_families_with_hits_stay_in_the_near_cache_and_are_invalidated(kind, connect):
    urls = {
        "single": lambda: servers.three()[0].url,
        "cluster": lambda: topologies.shared_cluster().url,
        "fleet": lambda: [server.url for server in servers.three()],
    }[kind]()
    writer, reader = connect(urls, near=None), connect(urls)
    source = {"price": 0}

    def memoized(cache):
        return cache.memoize(ttl=600, tags=["prices"], ignore=["source"])(lambda product: source["price"])

    price, writers_price, users = memoized(reader), memoized(writer), reader.namespace("users")
    users.set("ada", 1)
    reader.set("~draft:1", 1)

    def read():
        return price("tea"), users.get_value("ada"), reader.get_value("~draft:1")

    save_sessions(writer, until=lambda: near(reader).prefixes and near(reader).hears_all, meanwhile=read)
    assert near(reader).prefixes == ["dcc:namespace:", "dcc:tag:", "engines.", "users:", "~"]
    for number in range(20):
        writer.set("session:1", -number)
        assert reader.get_value("session:1") == -number

    changes = [
        lambda: writers_price.invalidate("tea"),
        writers_price.invalidate_all,
        lambda: writer.clear_tag("prices"),
    ]
    for number, invalidate in enumerate(changes, 1):
        wait_until(lambda: is_hit(reader, lambda: price("tea")))
        source["price"] = number
        invalidate()
        wait_until(lambda: price("tea") == source["price"])
    assert read() == (3, 1, 1)
    writer.namespace("users").clear()
    writer.set("~draft:1", 2)
    wait_until(lambda: read() == (3, None, 2))
    source["price"] = 4
    writer.clear()
    wait_until(lambda: read() == (4, None, None))
    assert near(reader).prefixes


@pytest.mark.slow
def test_entries_that_pay_stay_while_others_are_dropped_and_tried_again(start, connect):
    server = start()
    writer = connect(server.url, near=None)
    reader = connect(server.url, staleness=60)
    writer.put_many({"product:1": 1, "product:2": 1, "session:idle": 1})
    wait_until(lambda: near(reader).hears_all)
    for key in ("product:2", "session:idle"):
        wait_until(functools.partial(is_hit, reader, functools.partial(reader.get, key)))

    save_sessions(writer, until=lambda: near(reader).prefixes, meanwhile=lambda: reader.get("product:1"))
    assert not is_hit(reader, lambda: reader.get("session:idle"))

    wait_until(lambda: is_hit(reader, lambda: [reader.get("session:idle") for _ in range(200)]))
    wait_until(lambda: listeners(server) == 1)
    assert is_hit(reader, lambda: reader.get("product:2"))

    writer.put_many({"product:2": 2, "session:idle": 2})
    wait_until(lambda: (reader.get_value("product:2"), reader.get_value("session:idle")) == (2, 2))


class LosesPushAtHandover(Proxy):
    """Has a key written just before a new listener begins. The old listener's connection hangs at that invalidation."""

    def __init__(self, server, write):
        self._write = write
        self.has_written = False
        self.released = threading.Event()
        super().__init__(server.socket)

    def forward(self, piece):
        if b"TRACKING" in piece and b"product:" in piece and not self.has_written:
            self.has_written = True
            self._write()
        return piece

    def rewrite(self, piece):
        if b"invalidate" in piece and b"product:1" in piece:
            self.released.wait(120)
        return piece


@pytest.mark.slow
def test_entries_are_flushed_if_the_old_listener_cannot_catch_up(start, connect, request):
    server = start()
    writer = connect(server.url, near=None)
    writer.set("product:1", "old")

    with LosesPushAtHandover(server, lambda: writer.set("product:1", "new")) as proxy:
        request.addfinalizer(proxy.released.set)
        reader = connect(f"redis://127.0.0.1:{proxy.port}")
        wait_until(lambda: near(reader).hears_all)
        reader.get("product:1")
        flushes = near(reader).emptied
        save_sessions(writer, until=lambda: proxy.has_written, meanwhile=lambda: reader.get("product:2"))

        wait_until(lambda: near(reader).emptied > flushes)
        assert reader.get_value("product:1") == "new"


@pytest.mark.slow
def test_products_of_twenty_tenants_are_kept_without_their_sessions(start, connect):
    server = start()
    writer = connect(server.url, near=None)
    reader = connect(server.url)
    tenants = [f"tenant{number}" for number in range(20)]

    def serve_each_tenant():
        for tenant in tenants:
            reader.get(f"{tenant}:product:1")
            for number in range(5):
                writer.set(f"{tenant}:session:{number}", 1)
        return near(reader).reason

    wait_until(serve_each_tenant)
    assert near(reader).prefixes[2:] == sorted(f"{tenant}:product:" for tenant in tenants)


@pytest.mark.timing(alone=True)
def test_rare_hits_pay_on_a_distant_server_and_not_on_a_close_one(start, connect):
    server = start()
    with Proxy(server.socket, latency=0.005) as proxy:
        writer = connect(server.url, near=None)
        close = connect(server.url)
        distant = connect(f"redis://127.0.0.1:{proxy.port}")

        # One hit for 40 pushes, until the warm-up is long over.
        for step in range(200):
            for number in range(40):
                writer.set(f"row:{number}", step)
            for cache in (close, distant):
                for key in ("row:hot", "row:0", "row:1", "row:2"):
                    cache.get(key)
            time.sleep(0.03)

        assert (near(close).prefixes, near(distant).prefixes) == ([], None)


def test_report_explains_the_near_cache_scope(start, connect, capsys):
    server = start()
    writer, paused = connect(server.url, prefix="shop:", near=None), connect(server.url, prefix="shop:")
    narrowed = [connect(server.url, prefix="shop:", report_keys=shows) for shows in (True, False)]

    def read():
        for cache, key in zip(narrowed, ("page:1", "secret:1"), strict=True):
            cache.get(key)

    def report():
        # Only a process that is in use publishes.
        for cache in (paused, *narrowed):
            cache.get(f"once{os.urandom(8).hex()}")
        assert main(["report", "--server", server.url, "--json"]) == 0
        found.update(json.loads(capsys.readouterr().out))
        return found["near_scope"]["paused"], found["near_scope"]["narrowed"]

    found = {}
    save_sessions(writer, until=lambda: all(near(cache).reason for cache in (paused, *narrowed)), meanwhile=read)
    wait_until(lambda: report() == (1, 2))
    [text] = [finding["text"] for finding in found["findings"] if finding["kind"] == "near_cache_reduced"]
    assert "is paused in 1 and keeps only dcc:namespace:*, dcc:tag:*, page:* in 2 of 4 processes" in text
    assert text.endswith("invalidations, mostly for session:*.")


def test_option_must_be_a_bool(start, connect):
    with pytest.raises(TypeError, match="near_adaptive"):
        connect(start().url, near_adaptive="maybe")
