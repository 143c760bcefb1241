"""A fleet's servers get new addresses, as when TLS is added, and the old ones are closed."""

import contextlib

import pytest

from faults.proxy import Proxy
from support.connecting import wait_until_live
from support.in_process import dccache
from support.zones import ZonedServers

OPTIONS = {"replicas": 3, "write_quorum": "majority"}


@pytest.fixture
def moved(start_server, connect):
    """A fleet whose member list has closed addresses, and a client that has known the new ones before."""
    fleet = ZonedServers(start_server, "abc")
    with contextlib.ExitStack() as old_ports:
        for server in fleet.servers:
            old_ports.enter_context(Proxy(server.socket, f"{server.socket}-old"))
        with connect([url.replace("?", "-old?") for url in fleet.urls], **OPTIONS) as founder:
            wait_until_live(founder)
            founder.set("session", "Ada")
        wait_until_live(connect(fleet.urls, **OPTIONS))
    return fleet


@pytest.mark.fault
def test_worker_that_starts_while_a_server_is_down_finds_it_at_its_new_address(moved, connect):
    moved.servers[0].kill()
    worker = connect(moved.urls, **OPTIONS)
    moved.servers[0].start()
    wait_until_live(worker)

    moved.servers[1].kill()
    assert (worker.get_value("session"), worker.set("cart", 1)) == ("Ada", True)


@pytest.mark.fault
def test_worker_does_not_mistake_the_url_of_a_non_member_for_the_new_address_of_a_dead_member(
    moved, start_server, connect
):
    outsider = start_server()
    moved.servers[0].kill()
    worker = connect([*moved.urls, f"{outsider.url}?zone=a"], **OPTIONS)
    moved.servers[0].start()

    wait_until_live(worker)
    assert ([server.url for server in worker.servers()], outsider.ask("DBSIZE")) == (moved.plain_urls, 0)


def test_commands_know_a_member_by_its_new_address(moved):
    servers = ",".join(moved.urls) + "&timeout=20"
    done = dccache("fleet", "ready", moved.plain_urls[1], "--all", "--server", servers)
    assert (done.returncode, done.stderr) == (0, "")
