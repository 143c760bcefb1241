"""Calls cooperate with gevent and eventlet. Each case has its own process, because patching cannot be undone."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from support import outside, servers
from support.rewriting_proxy import RewritingProxy

pytestmark = outside.needs("server")

CASES = Path(__file__).with_name("cases.py")
libraries = pytest.mark.parametrize("library", ["gevent", "eventlet"])


def run(*arguments, program=CASES, **environment):
    command = [sys.executable, "-W", "ignore", program, *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=120, env=os.environ | environment, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr


@libraries
@pytest.mark.parametrize("when", ["before", "after", "never"])
def test_calls_let_other_greenlets_run(server, library, when):
    run(library, when, "everything", server.url)


@libraries
@pytest.mark.parametrize("when", ["before", "after"])
def test_credentials_function_may_share_a_socket_with_the_application(server, library, when):
    server.ask("ACL", "SETUSER", "app", "on", ">0", "~*", "+@all")
    run(library, when, server.socket, program=CASES.with_name("rotation.py"))


def test_calls_to_a_fleet_let_other_greenlets_run(server):
    other = servers.Server()
    try:
        run("gevent", "before", "everything", f"{server.url} {other.url}")
    finally:
        other.kill()


@libraries
def test_requests_of_100_greenlets_are_in_flight_together(server, library):
    class Holding(RewritingProxy):
        held = b""

        def forward(self, data):
            if not re.match(rb"\*\d\r\n\$\d\r\nGET(RANGE)?\r\n\$\d+\r\ndcc:held:", data):
                return data
            self.held += data
            return self.held if self.held.count(b"dcc:held:") == 100 else b""

    with Holding(server, rb"(?!)", b"") as proxy:
        run(library, "before", "requests_overlap", proxy.url)


@libraries
def test_other_greenlets_run_while_put_many_retries_after_clock_skew(server, library):
    class Holding(RewritingProxy):
        tries, held = 0, b""

        def forward(self, data):
            self.tries += data.count(b"sent twice")
            if self.tries == 2 and b"sent twice" in data and b"dcc:meanwhile" not in data:
                self.held, data = data, b""
            if b"dcc:meanwhile" in data:
                self.held, data = b"", self.held + data
            return data

    with Holding(server, rb"(?!)", b"") as proxy:
        run(library, "before", "retry_yields", proxy.url)
    assert proxy.tries == 2


@outside.needs("/proc")
@libraries
def test_local_cache_opens_and_its_server_is_restarted(library):
    with tempfile.TemporaryDirectory() as folder:
        run(library, "before", "local", "", TMPDIR=folder)
