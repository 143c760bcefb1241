"""A fleet's server gets advice while its ACL rule denies `RESTORE`, with which repair keeps the eviction order."""

from collections.abc import Callable

import pytest

from distributed_consistent_cache import Cache
from support.connecting import Connect
from support.helpers import wait_until
from support.outside import require_no_touch
from support.servers import Server


@pytest.fixture
def restricted(start_server: Callable[..., Server]) -> Server:
    server = start_server()
    require_no_touch(server)
    server.ask("ACL", "SETUSER", "default", "-restore")
    return server


def advised(cache: Cache) -> list[str]:
    return [server.address for server in cache.servers() if "+restore" in " ".join(server.advice)]


def test_fleet_server_gets_advice_until_restore_is_allowed(
    restricted: Server, start_server: Callable[..., Server], connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    cache = connect([restricted.url, start_server().url])

    wait_until(lambda: advised(cache) == [restricted.url])
    wait_until(lambda: "+restore" in caplog.text)
    assert restricted.ask("ACL", "LOG") == []

    restricted.ask("ACL", "SETUSER", "default", "+restore")
    wait_until(lambda: advised(cache) == [])


def test_single_server_needs_no_restore(restricted: Server, connect: Connect) -> None:
    assert advised(connect(restricted.url)) == []
