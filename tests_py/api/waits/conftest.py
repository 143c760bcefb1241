import contextlib
import functools
import itertools

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._compute import wait_limits, waiting
from support import servers
from support.connecting import open_cache
from support.styles import style_fixture  # noqa: F401 - a fixture

_numbers = itertools.count()


@pytest.fixture(params=["process", "client", "server", "fleet"])
def connect(request):
    """Returns the cache of one more caller. On "server" and "fleet" each is a new client, as in another process."""
    with contextlib.ExitStack() as stack:
        if request.param == "process":
            cache = stack.enter_context(Cache(nodes=1))
            yield lambda: cache
            return
        urls = [server.url for server in servers.three()[: 3 if request.param == "fleet" else 1]]
        prefix = f"waits-{next(_numbers)}:"

        def new():
            return stack.enter_context(open_cache(urls, prefix=prefix))

        yield functools.cache(new) if request.param == "client" else new


@pytest.fixture
def limits(monkeypatch):
    """Sets the time limits. One that a test does not name is never reached."""

    def set_limits(holder=3600.0, takeover=3600.0):
        monkeypatch.setattr(wait_limits, "_HOLDER_SECONDS", holder)
        monkeypatch.setattr(wait_limits, "_TAKEOVER_SECONDS", takeover)

    monkeypatch.setattr(waiting, "_LEADER_CHECK_SECONDS", 0.02)
    set_limits()
    return set_limits
