"""`fail_node` gives other clients the time to find a node that was just recovered."""

import time
from types import SimpleNamespace

import pytest

from distributed_consistent_cache import _local
from distributed_consistent_cache._local import folders, nodes
from support import outside
from support.connecting import open_local

pytestmark = outside.needs("server")


@pytest.fixture
def cache():
    """A cache whose node 0 has been restarted."""
    with open_local("shop", nodes=2) as opened:
        opened.fail_node(0)
        opened.recover_node(0)
        yield opened


def record_pauses(monkeypatch, seconds_since_recovery):
    """Stop the clock, and return a list that collects the pauses. All servers must be up during a pause."""
    files = folders.nodes_of(_local.folder_of("shop"))
    now = files[0].recovery_file.stat().st_mtime + seconds_since_recovery
    pauses = []

    def sleep(seconds):
        assert [node.fault() for node in files] == [None, None]
        pauses.append(seconds)

    monkeypatch.setattr(nodes, "time", SimpleNamespace(time=lambda: now, monotonic=time.monotonic))
    monkeypatch.setattr(nodes, "sleep", sleep)
    return pauses


@pytest.mark.usefixtures("cache")
@pytest.mark.parametrize(("node", "elapsed", "expected"), [(1, 1, [0.5]), (1, -3600, [1.5]), (1, 2, []), (0, 1, [])])
def test_fail_node_waits_for_other_clients_after_the_recovery_of_another_node(monkeypatch, node, elapsed, expected):
    with open_local("shop") as second:
        pauses = record_pauses(monkeypatch, elapsed)
        second.fail_node(node)

    assert pauses == pytest.approx(expected)


def test_fail_node_does_not_wait_without_other_clients(cache, monkeypatch):
    pauses = record_pauses(monkeypatch, 0)

    cache.fail_node(1)

    assert pauses == []
