"""Adding and removing the servers of a local cache."""

import pytest

from distributed_consistent_cache import CacheError
from distributed_consistent_cache.__main__ import main
from support import outside
from support.connecting import open_local, open_url

pytestmark = outside.needs("server")


@pytest.mark.parametrize("method", ["remove_node", "remove_server"])
def test_local_fleet_refuses_to_remove_its_own_node(method):
    with open_local("shop", nodes=3) as cache:
        with pytest.raises(CacheError, match=r"keeps the 3 nodes.*fail_node\(0\)"):
            getattr(cache, method)(0)

        assert [server.state for server in cache.servers()] == ["live"] * 3


def test_fleet_command_refuses_to_remove_a_node_of_a_local_fleet(capsys):
    with open_local("shop", nodes=3) as cache:
        for location in ("local://shop", cache.servers()[0].address):
            assert main(["fleet", "remove", "1", "--server", location]) == 1
            assert "keeps the 3 nodes" in capsys.readouterr().err


def test_single_local_server_can_be_replaced(start_server):
    with open_local("shop", unsigned=True) as cache:
        added = cache.add_server(start_server().url)
        cache.sync()

        cache.remove_server(0)
        cache.sync()

        assert cache.owners("key") == [added]


@pytest.mark.parametrize("is_local", [True, False])
def test_add_node_on_servers_asks_for_a_url(is_local, start_server):
    url = "local://shop?nodes=2" if is_local else f"{start_server().url},{start_server().url}"

    with open_url(url, unsigned=True) as cache, pytest.raises(CacheError, match="needs the URL of a running server"):
        cache.add_node()
