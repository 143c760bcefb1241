"""A PostgreSQL server on a loopback port, for one test process."""

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg

from support import servers


def programs():
    """Return the folder of `initdb` and `postgres`, or None. Debian keeps them off the PATH."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return initdb and Path(initdb).resolve().parent


def connect(port):
    return psycopg.connect(host="127.0.0.1", port=port, user="tests", dbname="postgres", autocommit=True)


@contextlib.contextmanager
def running():
    """Start a server and yield its port."""
    with tempfile.TemporaryDirectory(prefix="dcc-postgres-") as folder:
        options = {"cwd": folder, "stdout": subprocess.DEVNULL}
        # PostgreSQL does not run as root.
        if os.geteuid() == 0:
            user = pwd.getpwnam("nobody")
            os.chown(folder, user.pw_uid, user.pw_gid)
            options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        initdb = [programs() / "initdb", "-D", "data", "-U", "tests", "-A", "trust", "-E", "UTF8", "--no-locale", "-N"]
        subprocess.run(initdb, check=True, timeout=120, **options)
        port = servers.free_port()
        settings = ["--listen_addresses=127.0.0.1", "--unix_socket_directories=", "--log_min_messages=panic"]
        settings.append("--max_prepared_transactions=2")
        process = subprocess.Popen([programs() / "postgres", "-D", "data", "-F", "-p", str(port), *settings], **options)
        try:
            _wait_for(process, port)
            yield port
        finally:
            process.send_signal(signal.SIGQUIT)
            process.wait()


def _wait_for(process, port):
    deadline = time.monotonic() + 60
    while True:
        with contextlib.suppress(psycopg.OperationalError), connect(port):
            return
        assert process.poll() is None, "PostgreSQL has exited"
        assert time.monotonic() < deadline, "PostgreSQL does not accept connections"
        time.sleep(0.02)
