"""A pytest plugin for Windows' Python under Wine. The tests' servers listen on TCP, and `server_launcher.py` runs them.

Windows has no `local://`, so leave its tests out with `-k "not local"`.
"""

import contextlib
import json
import os
import socket
import sys
import types

import distributed_consistent_cache

# The support modules import this package, which needs Unix. They only run its program with `--version`.
_local = types.ModuleType("distributed_consistent_cache._local")
_local.program = lambda: sys.executable
sys.modules[_local.__name__] = _local
distributed_consistent_cache._local = _local

from support import connecting, servers  # noqa: E402
from support.helpers import wait_until  # noqa: E402


class LaunchedServer(servers.Server):
    def __init__(self, *options):
        self.port = servers.free_port()
        super().__init__(*options)

    @property
    def url(self):
        return f"valkey://127.0.0.1:{self.port}"

    def start(self):
        launcher_port, secret = os.environ["DCC_LAUNCHER"].split(":")
        own = ["--port", str(self.port), "--bind", "127.0.0.1", "--save", ""]
        request = [secret, *own, "--maxmemory-policy", "allkeys-lru", *self.options]

        self.launcher = socket.create_connection(("127.0.0.1", int(launcher_port)), timeout=60)
        self.launcher.sendall(json.dumps(request).encode() + b"\n")
        wait_until(self._answers)

    def kill(self):
        if self.launcher.fileno() >= 0:
            with self.launcher:
                self.launcher.sendall(b"\n")
                assert self.launcher.recv(1) == b""

    def _answers(self):
        with contextlib.suppress(OSError), servers.dial(self.url):
            return True
        return False


servers.Server = LaunchedServer
# Unlike a Unix socket, TCP needs consent to unsigned values.
connecting.open_url.keywords["unsigned"] = True
