"""Servers refuse `node_entries`, and say when they raise or ignore `node_capacity`."""

import logging

import pytest

from distributed_consistent_cache import Cache
from support import outside
from support.connecting import open_local, open_url


@pytest.mark.parametrize(
    "open_cache",
    [
        lambda socket: Cache.connect(socket, node_entries=5),
        lambda socket: Cache.from_url(socket, node_entries=5),
        lambda socket: Cache.from_url(f"{socket}?node_entries=5"),
        lambda _: Cache.local("shop", node_entries=5),
        lambda _: Cache.local("shop", nodes=3, node_entries=5),
        lambda _: Cache.from_url("local://shop", node_entries=5),
        lambda _: Cache.from_url("local://shop?nodes=3&node_entries=5"),
    ],
    ids=["connect", "option", "query", "local", "local fleet", "local option", "local query"],
)
def test_servers_refuse_the_limit_with_the_reason(open_cache, socket_folder):
    with pytest.raises(ValueError, match=r"node_entries.*a server limits its bytes"):
        open_cache(f"unix://{socket_folder}/absent.sock")


def capacity_warnings(caplog):
    return [text for _, level, text in caplog.record_tuples if level == logging.WARNING and "node_capacity" in text]


def test_server_warns_that_it_ignores_node_capacity(start_server, caplog):
    url = start_server().url
    open_url(url, unsigned=True, node_capacity=None).close()
    assert not capacity_warnings(caplog)

    open_url(url, unsigned=True, node_capacity="1MiB").close()
    (warning,) = capacity_warnings(caplog)
    assert "ignored" in warning


@outside.needs("server")
@pytest.mark.parametrize(
    ("open_cache", "expected"),
    [
        (lambda: open_url("local://limits?nodes=1&node_capacity=64KiB"), "each gets 8 MiB"),
        (lambda: open_url("local://limits", node_capacity="16MiB"), "ignored"),
        (lambda: open_local("limits", nodes=1, memory="8MiB", node_capacity="16MiB"), "ignored"),
    ],
    ids=["too small", "without nodes", "with memory"],
)
def test_local_servers_warn_of_a_node_capacity_that_they_raise_or_ignore(open_cache, expected, caplog):
    open_cache().close()

    (warning,) = capacity_warnings(caplog)
    assert expected in warning
