"""A slow link is not a silent server, and a distant server costs few round trips."""

import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import CacheError
from support.helpers import wait_until
from support.programs import run_in_new_interpreter
from support.styles import style_fixture  # noqa: F401 - a fixture

from .slow_link import SlowLink

MBIT = 125_000
MEGABYTE = random.Random(0).randbytes(1_000_000)


@pytest.mark.timing(alone=True)
@pytest.mark.parametrize(
    ("value_bytes", "rate", "buffer_bytes"),
    [(1_000_000, 12 * MBIT, 1 << 20), (130_000, MBIT, 4096), (6_000_000, 40 * MBIT, 1 << 16)],
    ids=["waits in the tunnel", "waits in the send buffer", "fills the send buffer"],
)
def test_large_value_is_stored_over_a_slow_link(start_server, stack, connect, style, value_bytes, rate, buffer_bytes):
    server = start_server()
    link = stack.enter_context(SlowLink(server, buffer_bytes=buffer_bytes))
    cache = style.of(connect(link.url, timeout=0.25, compression=None))
    value = (MEGABYTE * 6)[:value_bytes]
    assert style.run(cache.set("small", 1))

    link.rate = rate
    assert style.run(cache.set("large", value))
    assert connect(server.url).get_value("large") == value


@pytest.mark.timing(alone=True)
def test_greenlet_stores_a_large_value_over_a_slow_link(start_server, stack):
    link = stack.enter_context(SlowLink(start_server(), rate=10 * MBIT, buffer_bytes=1 << 16))
    source = f"""
from gevent import monkey, spawn
monkey.patch_all()
import os
from distributed_consistent_cache import Cache

with Cache.from_url({link.url!r}, unsigned=True) as cache:
    print(spawn(cache.set, "large", os.urandom(1_000_000)).get())
"""
    assert run_in_new_interpreter(source).strip() == "True"


@pytest.mark.timing
def test_large_write_to_a_stopped_server_still_times_out(start_server, stack, connect, style):
    server = start_server()
    link = stack.enter_context(SlowLink(server, buffer_bytes=4096))
    cache = style.of(connect(link.url, timeout=0.25, compression=None))
    assert style.run(cache.set("small", 1))

    server.process.send_signal(signal.SIGSTOP)
    began = time.monotonic()
    with pytest.raises(CacheError):
        style.run(cache.set("large", MEGABYTE[:500_000]))

    assert time.monotonic() - began < 2
    server.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("known_by", ["write", "read"])
def test_small_read_does_not_wait_for_a_value_that_is_known_to_be_large(start_server, stack, connect, known_by):
    server = start_server()
    link = stack.enter_context(SlowLink(server))
    cache = connect(link.url, near=None)
    writer = cache if known_by == "write" else connect(server.url)
    writer.put_many({"small": 1, "large": MEGABYTE})
    if known_by == "read":
        assert cache.get_value("large") == MEGABYTE

    is_held = threading.Event()
    may_pass = threading.Event()

    def hold_large_reply(data):
        if MEGABYTE[:32] in data:
            is_held.set()
            may_pass.wait()

    link.on_reply = hold_large_reply
    with ThreadPoolExecutor(1) as pool:
        large = pool.submit(cache.get_value, "large")
        try:
            wait_until(is_held.is_set)
            assert cache.get_value("small") == 1
        finally:
            may_pass.set()
        assert large.result() == MEGABYTE


@pytest.mark.timing(alone=True)
@pytest.mark.parametrize("login", ["", "app:secret@"], ids=["no login", "may run CONFIG"])
def test_connecting_takes_a_handshake_and_a_heartbeat(start_server, stack, connect, login):
    server = start_server("--maxmemory-policy", "volatile-lru", "--user", "app", "on", ">secret", "~*", "+@all")
    if b"server_time_usec" not in server.ask("INFO", "server"):
        pytest.skip("the server does not tell its time in the handshake")
    connect(server.url).set("key", 1)
    link = stack.enter_context(SlowLink(server, delay=0.25))

    began = time.monotonic()
    cache = connect(link.url.replace("//", f"//{login}"))
    assert cache.get_value("key") == 1

    # The link does not delay TCP's own handshake.
    assert (time.monotonic() - began) // link.delay == 3
    link.delay = 0
