"""Real gunicorn and Celery workers with one process and the gevent pool."""

import contextlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import celery
import httpx
import pytest

from distributed_consistent_cache import Cache
from support.servers import listens
from support.topologies import poll

pytestmark = pytest.mark.slow

CALLERS = 20


@contextlib.contextmanager
def running(url, *arguments):
    environment = os.environ | {"CACHE_URL": url}
    with subprocess.Popen([sys.executable, "-m", *arguments], cwd=Path(__file__).parent, env=environment) as process:
        try:
            yield
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()


@pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["patched first", "preloaded"])
def test_gunicorn_site_computes_a_page_once_for_concurrent_requests(server, preload):
    socket = Path(f"{server.socket}-site")
    client = httpx.Client(transport=httpx.HTTPTransport(uds=str(socket)), timeout=90)
    options = ["-k", "gevent", "--bind", f"unix:{socket}", "--no-control-socket", *preload]
    with running(server.url, "gunicorn", *options, "apps:site"), client, ThreadPoolExecutor(CALLERS) as pool:
        poll(lambda: listens(socket), "gunicorn listens")
        pages = {(page.status_code, page.text) for page in pool.map(client.get, ["http://site/"] * CALLERS)}
    assert [(status, text.split()[0]) for status, text in pages] == [(200, "computed")]


def test_celery_tasks_compute_a_value_once(server):
    options = ["--pool", "gevent", "--concurrency", str(CALLERS), "--without-mingle", "--without-gossip"]
    keys = [f"result:{number}" for number in range(CALLERS)]
    with (
        running(server.url, "celery", "-A", "apps:tasks", "worker", *options),
        celery.Celery(broker=server.url.replace("unix://", "redis+socket://"), set_as_current=False) as sender,
        Cache.connect(server.url, prefix="tasks:", timeout=30) as cache,
    ):
        for number in range(CALLERS):
            sender.send_task("work", [number])
        poll(lambda: len(cache.get_many(keys)) == CALLERS, "all tasks have ended", seconds=90)
        assert len({value for value, _ in cache.get_many(keys).values()}) == 1
