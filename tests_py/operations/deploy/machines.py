"""Runs the command lines of deploy/ as plain processes. Each host's name becomes a port on 127.0.0.1."""

import collections
import contextlib
import os
import re
import secrets
import shlex
import subprocess
import sys
import threading
from typing import NamedTuple
from urllib.parse import urlsplit

from support import servers
from support.connecting import open_cache
from support.paths import ROOT
from support.services import get

DEPLOY = ROOT / "deploy"
LOOPBACK = "127.0.0.1"
SIGNING_KEY = "a secret of 16 to 64 bytes"
ROWS = {f"user:{number}": f"{number:0200}" for number in range(20_000)}

_HOST_NAME = re.compile(r"([\w-]+)(?:\.example|\.cache\.dccache\.svc\.cluster\.local)\b")


class Program(NamedTuple):
    """A command line and its environment, as a service manager would expand them."""

    words: list[str]
    environment: dict[str, str]


class Machines:
    """The hosts of one test, by the first part of their names."""

    def __init__(self, folder):
        self.password = secrets.token_hex(24)
        self.folder = folder
        self._ports = collections.defaultdict(servers.free_port)
        self._processes = {}

        programs = folder / "bin"
        programs.mkdir()
        (programs / "valkey-server").symlink_to(servers.program())
        dccache = programs / "dccache"
        dccache.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m distributed_consistent_cache "$@"\n')
        dccache.chmod(0o755)
        self._path = f"{programs}{os.pathsep}{os.environ['PATH']}"

    def localize(self, text):
        """Replace the hosts' names with the addresses of their servers."""
        local = _HOST_NAME.sub(lambda name: f"{LOOPBACK}:{self._ports[name[1], 'server']}", text)
        assert {urlsplit(url).hostname for url in re.findall(r'\w+://[^\s,"]+', local)} <= {LOOPBACK}, local
        return local

    def url(self, host):
        return self.localize(f"valkey://{host}.example")

    def start(self, host, role, program, files=DEPLOY):
        """Start a host's "server" or its "repair" service. files: what it has in /etc/dccache."""
        port = str(self._ports[host, role])
        words = [self.localize(word).replace("/etc/dccache", str(files)) for word in program.words]
        words = [*words, "--port", port] if role == "server" else [port if word == "9120" else word for word in words]
        assert words[words.index("--bind" if role == "server" else "--host") + 1] == LOOPBACK
        assert words[words.index("--port") + 1] == port

        environment = {name: self.localize(value) for name, value in program.environment.items()}
        with (self.folder / f"{host}-{role}.log").open("ab") as log:
            self._processes[host, role] = subprocess.Popen(
                words, cwd=self.folder, env=os.environ | environment | {"PATH": self._path}, stdout=log, stderr=log
            )
        return self._processes[host, role]

    def stop(self, host, role):
        """Send SIGTERM, as a service manager does. The process must end cleanly."""
        process = self._processes[host, role]
        process.terminate()
        assert process.wait(60) == 0, (self.folder / f"{host}-{role}.log").read_text()

    def kill(self, *hosts):
        """Cut the power of these hosts, or of all."""
        for (host, _), process in self._processes.items():
            if host in hosts or not hosts:
                process.kill()
                process.wait()

    def get(self, host, path):
        """Request a route of a host's repair service."""
        return get(self._ports[host, "repair"], path)

    def is_ready(self, host):
        return self.get(host, "/readyz")[0] == 200

    def connect(self, urls):
        """Open the cache as an application. It has no near cache, so that each read shows what the servers have."""
        login = ("app", self.password)
        return open_cache(urls, prefix="shop:", credentials=lambda: login, signing_key=SIGNING_KEY, near=None)

    def fill(self, urls):
        with self.connect(urls) as cache:
            assert cache.put_many(ROWS) == []

    def count_lost(self, urls):
        with self.connect(urls) as cache:
            found = cache.get_many(ROWS)
        return sum(key not in found or found[key][0] != value for key, value in ROWS.items())

    @contextlib.contextmanager
    def application(self, urls):
        """Read and write throughout the block. No call may fail, miss or return an old value."""
        is_over = threading.Event()
        written = {}
        faults = []

        def work():
            for step in range(sys.maxsize):
                try:
                    row = f"user:{step * 7 % len(ROWS)}"
                    key = f"visits:{step % 100}"
                    assert (cache.get_value(row), cache.get_value(key)) == (ROWS[row], written.get(key)), step
                    assert cache.set(key, step), step
                    written[key] = step
                except Exception as error:  # noqa: BLE001 - the test's thread reports it
                    faults.append(error)
                if is_over.wait(0.01):
                    return

        with self.connect(urls) as cache:
            cache.remove_many(f"visits:{number}" for number in range(100))
            worker = threading.Thread(target=work)
            worker.start()
            try:
                yield
            finally:
                is_over.set()
                worker.join()

            assert faults == []
            assert written
            assert {key: cache.get_value(key) for key in written} == written
