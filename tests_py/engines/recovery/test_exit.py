"""A process that ends normally delivers its pending invalidations, or logs that it could not."""

import signal
import subprocess
import sys

import pytest

from distributed_consistent_cache import CacheError
from support.helpers import wait_until
from support.servers import free_port

# The server refuses the remove. It takes writes again afterwards, but the next retry is a heartbeat away.
PROGRAM = """
import multiprocessing, socket, sys
from distributed_consistent_cache import Cache, CacheError

def work():
    global cache
    cache = Cache.connect(sys.argv[1], timeout=20)
    allow = lambda replicas: admin.sendall(b"CONFIG SET min-replicas-to-write %d\\r\\n" % replicas) or admin.recv(99)
    with socket.socket(socket.AF_UNIX) as admin:
        admin.connect(sys.argv[2])
        allow(1)
        try:
            cache.remove("price")
        except CacheError:
            allow(0)
        else:
            sys.exit("the remove did not fail")
    if sys.argv[3] == "close":
        cache.close()

if sys.argv[3] == "multiprocessing":
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()
    sys.exit(child.exitcode)
work()
"""


@pytest.mark.parametrize("ending", ["exit", "close", "multiprocessing"])
def test_failed_remove_arrives_before_the_process_ends(start, ending):
    site = start(1)
    server, reader = site.servers[0], site.connect(near=None)
    reader.put("price", "old")
    subprocess.run([sys.executable, "-c", PROGRAM, server.url, str(server.socket), ending], check=True, timeout=120)
    assert reader.get("price") == (None, -1)


def test_close_logs_an_error_if_the_servers_stay_away(start, caplog):
    site = start(1)
    cache = site.connect()
    with site.unreachable():
        with pytest.raises(CacheError):
            cache.remove("price")
        cache.close()
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert len(errors) == 1
    assert "did not acknowledge 1 pending invalidations" in errors[0]


def test_close_waits_for_the_replicas_and_logs_one_that_lags(start, caplog):
    port = free_port()
    site = start(1, "--port", str(port), "--repl-diskless-sync-delay", "0")
    replica = start(1, "--replicaof", "127.0.0.1", str(port)).servers[0]
    wait_until(lambda: b"state=online" in site.ask("INFO", "replication")[0])
    with site.connect() as cache:
        cache.remove("price")
    assert replica.ask("EXISTS", "dcc:price") == 1
    caplog.clear()
    with site.connect() as cache:
        replica.process.send_signal(signal.SIGSTOP)
        cache.remove("stock")
    assert "has not confirmed" in caplog.text
