"""Servers that one test may stop, fill and restart, and clients of them."""

import contextlib
import re
import signal
import socket
import time
from pathlib import Path

import pytest

from compat.server_dump import METADATA_KEY
from support import servers
from support.connecting import open_cache, wait_until_live
from support.helpers import run_background_ticks, wait_until
from support.styles import style_fixture  # noqa: F401 - a fixture

CHECKPOINTS = [f"checkpoint{field}" for field in range(4)]


def stored_checkpoints(server):
    return set(server.ask("HMGET", METADATA_KEY, *CHECKPOINTS)) - {None}


class Site:
    """One server, or a fleet in which each server has every key."""

    def __init__(self, stack, size, options, executable=None):
        self._stack, self.servers = stack, []
        for _ in range(size):
            self.servers.append(servers.Server(*options, executable=executable))
            stack.callback(self.servers[-1].kill)

    def connect(self, **options):
        options = {"replicas": len(self.servers)} | options
        cache = self._stack.enter_context(open_cache([server.url for server in self.servers], **options))
        wait_until_live(cache)
        return cache

    def ask(self, *command):
        return [server.ask(*command) for server in self.servers]

    def calls(self, command):
        """How often the servers have run a command since CONFIG RESETSTAT."""
        stats = b"".join(self.ask("INFO", "commandstats")).decode()
        return sum(map(int, re.findall(rf"cmdstat_{command}:calls=(\d+)", stats)))

    @contextlib.contextmanager
    def unreachable(self):
        """The servers keep their data, but drop their connections and refuse logins."""
        self.ask("ACL", "SETUSER", "admin", "on", ">secret", "+@all")
        self._as_admin(("ACL", "SETUSER", "default", "off"), ("CLIENT", "KILL", "USER", "default"))
        yield
        self._as_admin(("ACL", "SETUSER", "default", "on"))

    def _as_admin(self, *commands):
        for server in self.servers:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(server.socket)
                with connection.makefile("rb") as replies:
                    for command in (("AUTH", "admin", "secret"), *commands):
                        connection.sendall(servers.encode(command))
                        servers.read_reply(replies)

    @contextlib.contextmanager
    def down(self):
        """The servers are killed, and then restart from what SAVE last wrote."""
        for server in self.servers:
            server.kill()
        yield
        for server in self.servers:
            server.start(saved=True)

    def wait_for_checkpoint(self, cache):
        """Waits until the client has seen a checkpoint after its writes so far. It may write one key after that."""
        run_background_ticks(cache)
        # A write follows any checkpoint that is still on its way.
        cache.put("after the checkpoint", 1)
        before = {server: stored_checkpoints(server) for server in self.servers}

        def has_new_checkpoints():
            cache.put("after the checkpoint", 1)
            return all(stored_checkpoints(server) - known for server, known in before.items())

        wait_until(has_new_checkpoints)
        run_background_ticks(cache)

    def restart_with_unknown_checkpoints(self):
        """The servers restart with all their data, but cannot prove that, so clients replay their whole journals.

        They have only checkpoints that no client has seen. Lower ones, or none, would look like a restored backup.
        """
        later_us = int(time.time() + 3600) * 1_000_000
        self.ask("ACL", "SETUSER", "admin", "on", ">secret", "~*", "+@all")
        # The clients are locked out first, or a heartbeat could store another checkpoint. A restart resets the ACL.
        self._as_admin(
            ("ACL", "SETUSER", "default", "off"),
            ("CLIENT", "KILL", "USER", "default"),
            *(("HSET", METADATA_KEY, field, later_us + index) for index, field in enumerate(CHECKPOINTS)),
            ("SAVE",),
        )
        with self.down():
            pass

    def replace_with(self, other):
        """The servers are killed, and those of another site take over their addresses without an outage."""
        # Otherwise repair could copy from an old server to a new one.
        for old in self.servers:
            old.process.send_signal(signal.SIGSTOP)
        for old, new in zip(self.servers, other.servers, strict=True):
            Path(new.socket).replace(old.socket)
            new.socket = old.socket
        for old in self.servers:
            old.process.kill()
        self.servers = other.servers


@pytest.fixture
def start():
    """`start(2, "--maxmemory", "8mb")` is a `Site` of two servers."""
    with contextlib.ExitStack() as stack:
        yield lambda size, *options, executable=None: Site(stack, size, options, executable)


@pytest.fixture(params=[1, 2], ids=["single", "fleet"])
def size(request):
    return request.param


@pytest.fixture
def site(start, size):
    return start(size)
