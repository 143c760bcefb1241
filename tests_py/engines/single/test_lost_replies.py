"""A write whose reply is lost never claims that nothing was written."""

import pytest

from distributed_consistent_cache import QuorumError
from support.rewriting_proxy import RewritingProxy


def test_put_that_was_applied_raises_quorum_error_when_its_retry_cannot_connect(start, connect):
    server = start()

    def drop_reply_and_close(_):
        proxy.__exit__()
        raise ConnectionResetError

    # The put script's reply for a new key.
    with (
        RewritingProxy(server, rb"\*1\r\n\$0\r\n\r\n", drop_reply_and_close) as proxy,
        connect(proxy.url, near=None) as cache,
        pytest.raises(QuorumError),
    ):
        cache.put("key", 1)
    assert server.ask("EXISTS", "dcc:key") == 1
