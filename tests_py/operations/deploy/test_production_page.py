"""Follows docs/production.md on hosts that run the command lines and the configuration of deploy/."""

import contextlib
import re

import pytest

from operations.deploy.hosts import from_compose, from_systemd
from operations.deploy.machines import SIGNING_KEY
from operations.deploy.operator import THREE, Operator
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.manual import block, commands, page

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("read_program", [from_systemd, from_compose])
def test_rolling_restart_loses_no_key_with_and_without_an_application(machines, read_program):
    operator = Operator(machines, read_program)
    operator.start(*THREE)

    # A new fleet has no client.
    operator.follow("Start")
    operator.wait_until_ready(*THREE)
    operator.restart_one_by_one()

    machines.fill(operator.urls)
    for application in (contextlib.nullcontext(), machines.application(operator.urls)):
        with application:
            operator.restart_one_by_one()
        assert machines.count_lost(operator.urls) == 0

    for host in THREE:
        machines.stop(host, "repair")


def test_fleet_is_monitored_repaired_grown_and_shrunk_without_loss(machines, monkeypatch):
    operator = Operator(machines)
    operator.start(*THREE)
    operator.follow("Start")

    monkeypatch.setenv("CACHE_PASSWORD", machines.password)
    monkeypatch.setenv("CACHE_KEY", SIGNING_KEY)
    source = machines.localize(block("production", "python"))
    names = {}
    exec(source.replace("prefix=", f"timeout={TIMEOUT_SECONDS}, prefix="), names)
    with names["cache"] as cache:
        found = {server.address: (server.zone, server.advice) for server in cache.servers()}
    assert found == {machines.url(host): (zone, []) for host, zone in zip(THREE, "abc", strict=True)}

    machines.fill(operator.urls)
    operator.wait_until_ready(*THREE)
    assert "all live" in operator.follow("Monitor")[0]
    wait_until(lambda: "\ndcc_live_nodes 3" in machines.get("cache-1", "/metrics")[1])

    with machines.application(operator.urls):
        machines.kill("cache-2")
        operator.start("cache-2")
        operator.wait_until_ready(*THREE)

        machines.kill("cache-3")
        operator.start("cache-4", "cache-5")
        wait_until(lambda: "not a member" in machines.get("cache-4", "/readyz")[1])
        add, (*remove, _) = commands("production", "dccache", "Replace a dead host")
        operator.run(add, code=3)
        operator.run([*remove, operator.members()[machines.url("cache-3")]])
        operator.follow("Grow and shrink", server_id=operator.members()[machines.url("cache-1")])
        machines.kill("cache-1")

    remaining = ("cache-2", "cache-4", "cache-5")
    operator.wait_until_ready(*remaining)
    assert operator.members().keys() == set(map(machines.url, remaining))
    assert machines.count_lost(operator.urls) == 0


def test_cache_moves_from_one_server_under_load(machines):
    operator = Operator(machines)
    operator.start("old", roles=["server"])
    operator.start(*THREE)
    operator.follow("Start")

    (exported,) = re.findall(r"export DCCACHE_SERVERS=(\S+)", page("production"))
    old = machines.localize(exported.replace("$CACHE_PASSWORD", machines.password))
    machines.fill(old)

    with machines.application(old):
        operator.follow("Move from one Redis", urls=old)
        operator.run(["fleet", "remove", operator.members()[machines.url("old")]])
        machines.kill("old")
        operator.restart_one_by_one()

    operator.wait_until_ready(*THREE)
    assert machines.count_lost(operator.urls) == 0
