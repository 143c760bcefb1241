"""A process is frozen between requests, as a cloud function is, and loses its connections. Its next call works."""

import signal
import subprocess
import sys
import time

import pytest

from faults.proxy import Proxy
from support import servers

# Each line of input is an expression. `incr` must not run twice, so it is never retried after a lost connection.
WORKER = """
import asyncio, sys
from distributed_consistent_cache import AsyncCache, Cache
cache = Cache.connect(sys.argv[1], unsigned=True, timeout=1)
tasks, run = AsyncCache(cache), asyncio.new_event_loop().run_until_complete
for line in sys.stdin:
    print(eval(line), flush=True)
"""
CALLS = {
    "thread": ("cache.incr('count')", "cache.get('row')[0]"),
    "task": ("run(tasks.incr('count'))", "run(tasks.get('row'))[0]"),
}


@pytest.mark.timing
@pytest.mark.parametrize("loss", ["closed", "dropped silently"])
def test_the_first_call_after_a_freeze_works_and_is_not_stale(loss, connect):
    port = servers.free_port()
    server = servers.Server("--port", str(port))
    with Proxy(port) as proxy:
        url = f"redis://127.0.0.1:{proxy.port}"
        command = [sys.executable, "-c", WORKER, url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:

            def call(expression):
                print(expression, file=worker.stdin, flush=True)
                return worker.stdout.readline().strip()

            try:
                for number, (caller, (incr, get)) in enumerate(CALLS.items()):
                    call(get)
                    assert call(incr) == str(2 * number + 1)
                    worker.send_signal(signal.SIGSTOP)
                    if loss == "closed":
                        server.ask("CLIENT", "KILL", "TYPE", "normal")
                    else:
                        proxy.drop_silently()
                    with connect(url, unsigned=True) as other:
                        other.put("row", caller)
                    time.sleep(2.5)
                    worker.send_signal(signal.SIGCONT)
                    assert (call(incr), call(get)) == (str(2 * number + 2), caller)
            finally:
                worker.kill()
    server.kill()
