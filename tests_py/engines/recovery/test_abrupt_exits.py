"""uvicorn, RQ and `multiprocessing.Pool` end a process without its exit functions. Its invalidations still arrive."""

import os
import subprocess
import sys

import pytest

from distributed_consistent_cache import Cache, CacheError, ClosedError
from support.helpers import wait_until
from support.sources import beside
from support.styles import style_fixture  # noqa: F401 - a fixture

# The job imports the package itself, when its host is already running.
JOB = """
import logging, os, pathlib, signal

def change():
    global cache
    from distributed_consistent_cache import Cache, CacheError

    logging.basicConfig()
    cache = Cache.connect(os.environ["CACHE_URL"], timeout=0.5, connect_timeout=60)
    try:
        cache.remove("price")
    except CacheError:
        pathlib.Path("failed").touch()

async def app(scope, receive, send):
    await receive()
    await send({"type": "lifespan.startup.complete"})
    signal.raise_signal(signal.SIGTERM)
    await receive()
    change()
    await send({"type": "lifespan.shutdown.complete"})
"""
POOL = "import job, multiprocessing\nwith multiprocessing.get_context({!r}).Pool(1) as pool: pool.apply(job.change)"
HOSTS = {
    "uvicorn": "import uvicorn; uvicorn.run('job:app', uds='socket')",
    "forked-pool": POOL.format("fork"),
    "spawned-pool": POOL.format("spawn"),
    "rq": """
import os, redis, rq
queue = rq.Queue(connection=redis.from_url(os.environ["QUEUE_URL"]))
queue.enqueue("job.change")
worker = rq.Worker([queue], connection=queue.connection)
# Its thread for remote commands can miss the request to stop, and then delays the exit by a minute.
worker.subscribe = lambda: None
worker.work(burst=True)
""",
}


@pytest.mark.fault
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("is_back", [True, False])
def test_pending_remove_arrives_or_is_logged(start_server, connect, tmp_path, host, is_back):
    server = start_server()
    reader = connect(server.url, near=None)
    reader.put("price", "old")
    server.ask("CONFIG", "SET", "min-replicas-to-write", 1)

    (tmp_path / "job.py").write_text(JOB)
    environment = os.environ | {"CACHE_URL": server.url}
    if host == "rq":
        path = os.pathsep.join([str(beside("rq", "rq", "croniter")), *sys.path])
        environment |= {"QUEUE_URL": start_server().url, "PYTHONPATH": path}

    command = [sys.executable, "-c", HOSTS[host]]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as process:
        wait_until(lambda: (tmp_path / "failed").exists() or process.poll() is not None)
        if is_back:
            server.ask("CONFIG", "SET", "min-replicas-to-write", 0)
        _, log = process.communicate(timeout=60)

    assert (tmp_path / "failed").exists(), log
    assert reader.get_value("price") == (None if is_back else "old"), log
    assert ("did not acknowledge 1 pending invalidations" in log) != is_back, log


def test_postponing_sigterm_affects_neither_a_forked_child_nor_the_programs_own_handler(run_program):
    program = """
        import os, signal
        from distributed_consistent_cache._core import _Sigterm

        assert _Sigterm.postpone()
        if os.fork() == 0:
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        assert os.waitstatus_to_exitcode(os.wait()[1]) == -signal.SIGTERM

        signal.signal(signal.SIGTERM, lambda *_: print("handled"))
        _Sigterm.resume()
        assert not _Sigterm.postpone()
        signal.raise_signal(signal.SIGTERM)
    """
    assert run_program(program) == "handled\n"


def test_wait_for_invalidations_reports_delivery_and_leaves_the_cache_open(start, style):
    site = start(1)
    cache = site.connect()
    cache.put("price", "old")
    wait = style.of(cache).wait_for_invalidations
    assert style.run(wait(0)) is True

    with site.unreachable():
        with pytest.raises(CacheError):
            cache.remove("price")
        assert style.run(wait(0.1)) is False

    assert style.run(wait(60)) is True
    assert site.connect(near=None).get_value("price") is None
    assert cache.put("price", "new")


def test_wait_for_invalidations_checks_its_timeout_and_its_cache():
    with Cache() as cache:
        assert cache.wait_for_invalidations() is True
        with pytest.raises(ValueError, match="timeout"):
            cache.wait_for_invalidations(-1)
    with pytest.raises(ClosedError):
        cache.wait_for_invalidations()
