"""Errors name their cause: a dead server, a proxy without RESP3, or a wrong password."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache, NoLiveNodeError
from faults.proxy import Proxy
from support import topologies
from support.helpers import wait_until

WRONG = "the user or the password is wrong"


@pytest.mark.parametrize("size", [1, 2], ids=["single", "fleet"])
def test_a_write_to_dead_servers_names_them_and_says_that_it_may_be_retried(start_server, connect, size):
    servers = [start_server() for _ in range(size)]
    cache = connect(" ".join(server.url for server in servers))
    for server in servers:
        server.kill()
    wait_until(lambda: all(server.state == "down" for server in cache.servers()))
    for write in (
        lambda: cache.set("row", 1),
        lambda: cache.delete("row"),
        lambda: cache.put_many({"row": 1}),
        lambda: cache.remove_many(["row"]),
        lambda: cache.clear_tag("tag"),
        cache.clear,
    ):
        with pytest.raises(NoLiveNodeError, match="may be retried in the background") as raised:
            write()
        assert all(server.socket in str(raised.value) for server in servers)
        assert "repeat the call" not in str(raised.value)

    # The journal has only the first batch of so many tags.
    with pytest.raises(NoLiveNodeError, match=r"so repeat the call$"):
        cache.clear_tags(f"tag:{number}" for number in range(1000))
    for server in servers:
        server.start()


@pytest.mark.parametrize("size", [1, 2], ids=["single", "fleet"])
def test_replace_raises_if_no_replica_can_say_whether_the_key_has_a_value(start_server, connect, size):
    servers = [start_server() for _ in range(size)]
    cache = connect([server.url for server in servers], near=None)
    cache.set("row", 1)
    for server in servers:
        server.kill()

    with pytest.raises(NoLiveNodeError):
        cache.replace("row", 2)


@pytest.mark.parametrize(
    "replace",
    [
        lambda cache, key: cache.namespace("users").replace(key, 2),
        lambda cache, key: asyncio.run(AsyncCache(cache).namespace("users").replace(key, 2)),
    ],
    ids=["blocking", "awaited"],
)
def test_replace_raises_if_only_the_server_of_its_generation_key_is_silent(start_server, connect, replace):
    servers = [start_server() for _ in range(2)]
    cache = connect([server.url for server in servers], near=None, replicas=1)
    users = cache.namespace("users")
    (owner,) = cache.owners("dcc:namespace:users")

    # Without its generation key, the namespace has the second prefix. Neither name of the key is on the silent server.
    prefixes = [users.path(), "users:none:"]
    key = next(key for key in map(str, range(100)) if all(cache.owners(each + key) != [owner] for each in prefixes))
    users.set(key, 1)

    next(server for server in servers if server.url == cache.servers()[owner].url).kill()

    with pytest.raises(NoLiveNodeError, match=r"nothing was written\. Try again"):
        replace(cache, key)


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (b"-NOPROTO unsupported protocol version\r\n", "RESP3"),
        (b"-ERR unsupported command `hello`\r\n", "RESP3"),
        (b"-ERR unknown command 'HELLO'\r\n", "RESP3"),
        (b"-invalid request\r\n", "RESP3"),
        (b"-NOAUTH Authentication required.\r\n", "RESP3"),
        (b"*2\r\n$5\r\nproto\r\n:2\r\n", "RESP3"),
        (b"+OK\r\n", "RESP3"),
        (b"-ERR invalid password\r\n", WRONG),
    ],
)
def test_the_reply_of_a_proxy_to_hello_is_explained(start_server, connect, reply, cause):
    class Replying(Proxy):
        def rewrite(self, piece):
            return reply

    server = start_server()
    with Replying(server.socket, f"{server.socket}-proxy"), pytest.raises(NoLiveNodeError, match=cause) as raised:
        connect(f"unix://:sesame@{server.socket}-proxy", connect_timeout=5)
    assert "requires a password" not in str(raised.value)
    assert "sesame" not in str(raised.value)


def test_a_proxy_that_hangs_up_on_hello_is_named_as_a_possible_cause(start_server, connect):
    server = start_server()
    with Proxy(server.socket, f"{server.socket}-proxy") as proxy:
        proxy.to_close = 1000
        assert "proxy without RESP3" in connect(f"{server.url}-proxy", connect_timeout=None).servers()[0].trouble


def test_a_wrong_password_is_named_while_older_connections_still_work(start_server, connect):
    server = start_server("--user", "app", "on", ">right", "~*", "+@all")
    cache = connect(server.url.replace("//", "//app:right@"), near=None)
    assert cache.put("row", 1)
    server.ask("ACL", "SETUSER", "app", "resetpass", ">rotated")
    with pytest.raises(NoLiveNodeError, match=WRONG):
        asyncio.run(AsyncCache(cache).add("other", 1))
    assert cache.get("row")[0] == 1


@pytest.fixture(params=["single", "fleet", "cluster", "sentinels"])
def with_user(request, start_server):
    """A URL with the login app:PASSWORD, and a function that sets the password on all its servers."""
    if request.param == "cluster":
        nodes = topologies.shared_cluster().nodes
        url = f"redis://app:PASSWORD@{nodes[0].address}"
    elif request.param == "sentinels":
        group = topologies.shared_sentinels()
        nodes, url = [group.primary], group.url_with(password="PASSWORD").replace("//", "//app")
    else:
        nodes = [start_server() for _ in range(2 if request.param == "fleet" else 1)]
        url = " ".join(node.url.replace("//", "//app:PASSWORD@") for node in nodes)

    def set_password(password):
        for node in nodes:
            node.ask("ACL", "SETUSER", "app", "reset", "on", f">{password}", "~*", "+@all")
            node.ask("CLIENT", "KILL", "USER", "app")

    yield url, set_password
    for node in nodes:
        node.ask("ACL", "DELUSER", "app")


def test_a_wrong_password_is_named_at_the_start_and_by_later_calls(with_user, connect):
    url, set_password = with_user
    set_password("right")
    with pytest.raises(NoLiveNodeError, match=WRONG):
        connect(url.replace("PASSWORD", "wrong"))
    with pytest.raises(NoLiveNodeError, match=WRONG):
        connect(url.replace("PASSWORD", "wrong"), connect_timeout=None).add("row", 1)
    cache = connect(url.replace("PASSWORD", "right"))
    set_password("rotated")
    wait_until(lambda: all(WRONG in server.trouble for server in cache.servers()))
    with pytest.raises(NoLiveNodeError, match=WRONG):
        cache.add("row", 1)
