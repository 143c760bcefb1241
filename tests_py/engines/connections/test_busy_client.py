"""A busy client blames no healthy server, and still notices a silent one.

These tests use real load. `src/resp/tests/busy_client.rs` forces each delay in turn.
"""

import json
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from distributed_consistent_cache import CacheError
from support import topologies

pytestmark = pytest.mark.timing(alone=True)

LOAD = Path(__file__).with_name("busy_load.py")
LOAD_SECONDS = 2
DEFAULT_TIMEOUT_SECONDS = 0.25

styles = pytest.mark.parametrize("style", ["threads", "tasks", "greenlets"])


@pytest.fixture(params=["single", "sentinel", "cluster", "fleet"])
def url(request, start_server):
    if request.param == "sentinel":
        return topologies.shared_sentinels().url
    if request.param == "cluster":
        return topologies.shared_cluster().url
    return ",".join(start_server().url for _ in range(5 if request.param == "fleet" else 1))


@pytest.fixture
def start_load(stack):
    def start(style, url, *, value_bytes=10, near=False):
        arguments = [style, str(LOAD_SECONDS), str(value_bytes), "near" if near else "no-near", url]
        # Linux shares a core fairly between sessions. Otherwise the threads would starve the servers too.
        command = [sys.executable, LOAD, *arguments]
        client = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
        stack.enter_context(client)
        stack.callback(client.kill)
        assert client.stdout.readline() == b"begins\n"
        return client

    return start


def assert_only_hits(client):
    outcomes = json.loads(client.communicate(timeout=60)[0])
    assert list(outcomes) == ["hit"], outcomes


@styles
def test_1000_callers_on_one_core_get_no_error_and_no_miss(start_load, url, style):
    assert_only_hits(start_load(style, url))


@styles
def test_large_values_get_no_error_and_no_miss(start_load, url, style):
    assert_only_hits(start_load(style, url, value_bytes=100_000))


@styles
def test_throttled_client_gets_no_error_and_no_miss(start_load, url, style):
    client = start_load(style, url, near=True)

    # As a container's CPU limit does, but for longer than the timeout.
    for _ in range(6):
        time.sleep(0.05)
        client.send_signal(signal.SIGSTOP)
        time.sleep(1.5 * DEFAULT_TIMEOUT_SECONDS)
        client.send_signal(signal.SIGCONT)

    assert_only_hits(client)


@pytest.mark.parametrize("threads", [1, 100])
def test_silent_server_is_noticed_after_one_timeout(connect, start_server, run_threads, threads):
    server = start_server()
    cache = connect(server.url, near=None, timeout=DEFAULT_TIMEOUT_SECONDS)
    cache.put("key", 1)
    # Starting the threads can take longer than a heartbeat needs to notice the stall.
    all_started = threading.Barrier(threads, action=server.stop)

    def seconds_until_failure(_):
        all_started.wait()
        began = time.monotonic()
        with pytest.raises(CacheError):
            cache.put("key", 2)
        return time.monotonic() - began

    slowest = max(run_threads(threads, seconds_until_failure))
    server.resume()
    assert 0.5 * DEFAULT_TIMEOUT_SECONDS < slowest < 1.5 * DEFAULT_TIMEOUT_SECONDS
