"""`credentials=`: a callable for rotating passwords and tokens."""

import asyncio
import os
import re
import threading

import pytest

from distributed_consistent_cache import AsyncCache, NoLiveNodeError
from distributed_consistent_cache._runtime import credentials as _credentials
from support import servers
from support.connecting import open_async, open_cache
from support.helpers import wait_until


class Provider:
    """Returns `result`, or raises it. Records the threads that call it."""

    def __init__(self, result):
        self.result, self.callers = result, []

    def __call__(self):
        self.callers.append(threading.current_thread())
        if isinstance(result := self.result, Exception):
            raise result
        return result


@pytest.fixture
def server():
    server = servers.Server()
    for user in ("one", "two"):
        server.ask("ACL", "SETUSER", user, "on", f">secret-{user}", "~*", "&*", "+@all")
    yield server
    server.kill()


@pytest.fixture
def often(monkeypatch):
    monkeypatch.setattr(_credentials, "REFRESH_SECONDS", 0.05)


def connections(server):
    """The user of each connection that the cache used in the last 2 s, by connection id."""
    return dict(
        re.findall(r"(?m)^id=(\d+) .* name=dccache.* idle=[012] .* user=(\S+)", server.ask("CLIENT", "LIST").decode())
    )


def test_password_without_a_user_logs_in_the_urls_user_and_is_not_fetched_on_each_call(server, connect):
    provider = Provider("secret-two")
    with connect(server.url.replace("//", "//two@"), credentials=provider) as cache:
        assert all(cache.put(f"key {number}", number) for number in range(100))
        assert set(connections(server).values()) == {"two"}
    assert provider.callers == [threading.current_thread()]


@pytest.mark.usefixtures("often")
def test_open_connections_authenticate_again_without_failing_a_call(server):
    provider = Provider(("one", "secret-one"))

    async def main():
        async with await open_async(server.url, credentials=provider) as cache:
            assert await cache.put("key", 0)
            # The shared connection, the event loop's and the near cache's listener.
            wait_until(lambda: len(connections(server)) >= 3)
            provider.result = ("two", "secret-two")
            async with asyncio.timeout(30):
                while set(connections(server).values()) != {"two"}:
                    assert await cache.put("task", 1)
                    assert cache.cache.put("thread", 1)
                    assert await cache.get("absent") == cache.cache.get("absent")
            assert len(connections(server)) >= 3

    asyncio.run(main())


def test_rejected_credentials_are_fetched_again_at_once(server, connect):
    provider = Provider(("one", "secret-one"))
    with connect(server.url, credentials=provider, near=None) as cache:
        cache.put("key", 1)
        provider.result = ("one", "rotated")
        server.ask("ACL", "SETUSER", "one", "resetpass", ">rotated")
        server.ask("CLIENT", "KILL", "USER", "one")
        assert cache.get("key")[0] == 1
        assert asyncio.run(AsyncCache(cache).get("key"))[0] == 1
    assert {thread.name for thread in provider.callers[1:]} == {"cache-credentials"}


@pytest.mark.usefixtures("often")
def test_a_provider_that_raises_is_logged_and_the_last_credentials_are_kept(server, caplog, connect):
    provider = Provider(("one", "secret-one"))
    with connect(server.url, credentials=provider, near=None) as cache:
        cache.put("key", 1)
        provider.result = OSError("the vault is sealed")
        wait_until(lambda: "the vault is sealed" in caplog.text)
        server.ask("CLIENT", "KILL", "USER", "one")
        assert cache.get("key")[0] == 1
        assert set(connections(server).values()) == {"one"}
    assert "secret-one" not in caplog.text


@pytest.mark.parametrize(
    ("credentials", "error", "message"),
    [
        ("sesame", TypeError, "credentials must be a callable or None, not str"),
        (Provider(b"sesame"), TypeError, "must return a str or a .* pair of str, not bytes"),
        (Provider(OSError("the vault is sealed")), OSError, "the vault is sealed"),
        (Provider(("one", "sesame")), NoLiveNodeError, "the user or the password is wrong"),
    ],
)
def test_connect_raises_when_the_first_credentials_are_unusable(credentials, error, message, server, caplog, connect):
    with pytest.raises(error, match=message) as raised:
        connect(server.url, credentials=credentials)
    assert "sesame" not in str(raised.value) + caplog.text


def test_a_cache_that_starts_without_a_server_also_starts_without_credentials(server, caplog, connect):
    server.ask("ACL", "SETUSER", "default", "off")
    provider = Provider(OSError("the vault is sealed"))
    with connect(server.url, credentials=provider, connect_timeout=None) as cache:
        assert "the vault is sealed" in caplog.text
        provider.result = ("one", "secret-one")
        wait_until(lambda: cache.servers()[0].state == "live")
        assert cache.put("key", 1)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_fetches_its_own_credentials(server, connect):
    provider = Provider(("one", "secret-one"))
    with connect(server.url, credentials=provider, near=None) as cache:
        cache.put("key", 1)
        server.ask("ACL", "SETUSER", "one", "resetpass", ">rotated")
        if (child := os.fork()) == 0:
            try:
                provider.result = ("one", "rotated")
                os._exit(0 if cache.get("key")[0] == 1 else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("is_closed", [True, False])
def test_the_credentials_thread_ends_when_the_cache_is_closed_or_collected(is_closed, server):
    before = set(threading.enumerate())
    cache = open_cache(server.url, credentials=Provider(("one", "secret-one")))
    (thread,) = (thread for thread in set(threading.enumerate()) - before if thread.name == "cache-credentials")
    if is_closed:
        cache.close()
    else:
        del cache
    thread.join(20)
    assert not thread.is_alive()
