"""One address that reaches several servers is reported. A restart or a failover behind one address is not."""

import contextlib
import time

import pytest

from distributed_consistent_cache import CacheError
from engines.deployment.events import Endpoint, writes_all
from support.helpers import wait_until
from support.in_process import dccache
from support.topologies import Node

CAUSE = "reaches several servers"


@pytest.fixture
def start(stack):
    def start(*lines):
        node = Node('save ""', *lines)
        stack.callback(node.close)
        return node

    return start


def reported(cache):
    """The URLs of the servers whose advice names the cause."""
    return [server.url for server in cache.servers() if any(CAUSE in advice for advice in server.advice)]


def use_until(cache, condition):
    """Keeps the cache in use, because an idle one is checked less often."""

    def is_met():
        with contextlib.suppress(CacheError):
            cache.get("key")
        time.sleep(0.05)
        return condition()

    wait_until(is_met)


class CountingEndpoint(Endpoint):
    """Counts the connections of the checks."""

    checked = 0

    def forward(self, piece):
        self.checked += b"dccache-check" in piece
        return piece


@pytest.mark.parametrize("count", [2, 3])
def test_balanced_address_of_a_single_server_is_reported(start, stack, connect, caplog, count):
    balancer = stack.enter_context(Endpoint(*(start() for _ in range(count))))
    cache = connect(balancer.url)
    cache.set("key", 1)

    use_until(cache, lambda: reported(cache) == [balancer.url] and CAUSE in caplog.text)
    assert f"{balancer.url}: this address {CAUSE}" in caplog.text


@pytest.mark.fault
def test_balanced_address_of_a_member_is_reported_until_it_is_fixed(start, stack, connect):
    first, second = start(), start()
    balancer = stack.enter_context(Endpoint(first, second))
    # Without a near cache, it has only one connection to each member.
    cache = connect([balancer.url, start().url], near=None)
    use_until(cache, lambda: reported(cache) == [balancer.url])

    balancer.lead_to(first)
    use_until(cache, lambda: not reported(cache))


@pytest.mark.fault
def test_balancer_over_a_primary_and_its_replica_is_reported(start, stack, connect):
    primary = start()
    balancer = stack.enter_context(Endpoint(primary, start(f"replicaof 127.0.0.1 {primary.port}")))
    cache = connect(balancer.url, near=None)

    use_until(cache, lambda: reported(cache) == [balancer.url])


def test_fleet_status_reports_a_balanced_member(start, stack, connect):
    first = start()
    balancer = stack.enter_context(Endpoint(first))
    url = f"{start().url},{balancer.url}"
    connect(url, prefix="dcc:").close()
    balancer.lead_to(first, start())

    assert CAUSE in dccache("fleet", "status", "--server", url).stdout


@pytest.mark.fault
@pytest.mark.parametrize("is_fleet", [False, True])
def test_failovers_and_restarts_behind_one_address_are_silent(start, stack, connect, caplog, is_fleet):
    old, new = start(), start()
    address = stack.enter_context(CountingEndpoint(old))
    cache = connect([address.url, start().url] if is_fleet else address.url)

    def wait_for_a_check():
        use_until(cache, lambda: address.checked >= 3)
        address.checked = 0

    # The old server keeps running and keeps its connections.
    address.lead_to(new)
    cache.set("key", 1)
    wait_for_a_check()

    def move_to(node):
        address.lead_to(node)
        address.cut()
        address.heal()
        wait_until(lambda: writes_all(cache, "value"))

    new.kill()
    new.start()
    move_to(new)
    wait_for_a_check()

    # Back to a run_id that was seen before.
    move_to(old)

    assert not reported(cache)
    assert CAUSE not in caplog.text
