"""A short loss of its connections does not make a command give up its rebalance."""

import json
import time

import pytest

from faults.proxy import Proxy, calls_script
from support.connecting import wait_until_live
from support.in_process import dccache

KEYS = [f"moved:{number}" for number in range(100)]


class RefusingCopies(Proxy):
    """Closes each connection that carries a copied key, for half a second after the first."""

    first_at = None

    def forward(self, piece):
        if calls_script(piece, b"moved:"):
            self.first_at = self.first_at or time.monotonic()
            if time.monotonic() < self.first_at + 0.5:
                raise ConnectionResetError
        return piece


@pytest.mark.fault
def test_add_scans_again_if_the_new_server_has_missed_some_copies(start_server, connect):
    *members, joining = (start_server() for _ in range(3))
    with connect([member.url for member in members]) as cache:
        wait_until_live(cache)
        cache.put_many(dict.fromkeys(KEYS, 1))

    with RefusingCopies(joining.socket, f"{joining.socket}-proxy") as proxy:
        done = dccache("fleet", "add", f"{joining.url}-proxy", "--server", members[0].url, "--json")

    assert proxy.first_at
    assert (done.returncode, json.loads(done.stdout)["rebalancing"]) == (0, False)
    assert joining.ask("KEYS", "dcc:moved:*")
