"""A write is held up on its way to one server, as when its process is frozen, while another client changes the key."""

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import ManualClock, QuorumError
from faults.proxy import Proxy, calls_script
from support.connecting import Connect, wait_until_live
from support.helpers import run_background_ticks, wait_until
from support.servers import Server

StartServer = Callable[..., Server]

VALUE = "the delayed value"


class Gate(Proxy):
    """Runs each of its `steps` once, before it forwards the next script call that contains the step's text."""

    def __init__(self, server: Server) -> None:
        self.url = f"{server.url}-proxy"
        self.steps: list[tuple[str, Callable[[], object]]] = []
        super().__init__(server.socket, f"{server.socket}-proxy")

    def forward(self, piece: bytes) -> bytes:
        if self.steps and calls_script(piece, self.steps[0][0].encode()):
            _, step = self.steps.pop(0)
            step()
        return piece


@pytest.mark.fault
def test_frozen_touch_does_not_bring_back_an_overwritten_value(start_server: StartServer, connect: Connect) -> None:
    kept = start_server()
    failed = start_server()

    def overwrite_until_expired() -> None:
        assert other.set("price", "new", ttl=0.5)
        wait_until(lambda: not kept.ask("EXISTS", "dcc:price"))
        # The touch's deadline is a second after its read.
        time.sleep(1)

    with Gate(kept) as gate:
        frozen, other = (connect([gate.url, failed.url], near=None) for _ in range(2))
        wait_until_live(frozen)
        other.set("price", VALUE, ttl=600)
        failed.kill()
        wait_until(lambda: any(server.state == "down" for server in frozen.servers()))

        gate.steps = [(VALUE, overwrite_until_expired)]
        with contextlib.suppress(QuorumError):
            frozen.touch("price", 3600)

        assert not gate.steps
        assert other.get_value("price") is None


def test_frozen_touch_of_a_tagged_value_does_not_bring_it_back_on_one_server(
    start_server: StartServer, connect: Connect
) -> None:
    server = start_server()

    def overwrite_and_evict() -> None:
        other.set("price", "new")
        server.ask("DEL", "dcc:price")

    with Gate(server) as gate:
        frozen = connect(gate.url, near=None)
        other = connect(server.url, near=None)
        other.set("price", "first", ttl=600, tags=["prices"])

        # The first script leaves a tagged value to the client. The second finds a changed header.
        gate.steps = [
            ("dcc:price", lambda: None),
            ("dcc:price", lambda: other.set("price", VALUE, ttl=600, tags=["prices"])),
            (VALUE, overwrite_and_evict),
        ]
        frozen.touch("price", 3600)

        assert not gate.steps
        assert other.get_value("price") is None


@pytest.mark.parametrize("delayed", [0, 1])
def test_delete_that_overlaps_a_set_returns_true_only_if_the_value_is_gone(
    delayed: int, start_server: StartServer, connect: Connect
) -> None:
    servers = sorted((start_server() for _ in range(2)), key=lambda server: server.url)
    may_arrive = threading.Event()

    with Gate(servers[0]) as first, Gate(servers[1]) as second, ThreadPoolExecutor() as threads:
        # A value counts as in flight for a second by this clock.
        clock = ManualClock()
        setter, deleter = (connect([first.url, second.url], near=None, clock=clock) for _ in range(2))
        wait_until_live(setter)
        wait_until_live(deleter)

        gate = (first, second)[delayed]
        gate.steps = [(VALUE, lambda: may_arrive.wait(60))]
        setting = threads.submit(setter.set, "token", VALUE)
        wait_until(lambda: not gate.steps and servers[1 - delayed].ask("EXISTS", "dcc:token"))
        was_removed = deleter.delete("token")
        may_arrive.set()

        assert setting.result()
        assert deleter.get_value("token") == (None if was_removed else VALUE)


@pytest.mark.fault
def test_delayed_delete_also_reaches_a_second_server_that_is_added_meanwhile(
    start_server: StartServer, connect: Connect
) -> None:
    first = start_server()
    second = start_server()
    keys = [f"price:{number}" for number in range(20)]

    def grow() -> None:
        operator.add_server(second.url)
        wait_until(lambda: operator.sync().converged)
        # The scrub would find the tombstones, but only after minutes in a large cache.
        first.ask("ACL", "SETUSER", "default", "-scan")

    with Gate(first) as gate:
        frozen = connect(gate.url, near=None, timeout=60)
        operator = connect(gate.url, near=None)
        operator.put_many(dict.fromkeys(keys, "old"))

        gate.steps = [("price:", grow)]
        frozen.remove_many(keys)
        run_background_ticks(frozen, 2)

        assert not gate.steps
        assert operator.get_many(keys) == {}
