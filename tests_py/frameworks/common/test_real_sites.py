"""Wagtail and a Flask site on several workers, with no option of the cache: no old page, and no logout in a stall."""

import contextlib
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from support import outside, servers
from support.helpers import wait_until
from support.services import runs
from support.sources import beside

pytestmark = [pytest.mark.slow, pytest.mark.timing, outside.needs("gunicorn"), outside.needs("server")]

WORKERS = 3
VISITORS = 6
PUBLISHES = 20
WAGTAIL = (
    "wagtail==7.4.5", "wagtail-cache==3.0.0", "anyascii==0.3.3", "beautifulsoup4", "defusedxml==0.7.1",
    "django-filter==26.2", "django-modelcluster==6.5.1", "django-permissionedforms==0.1", "django-stubs-ext==6.1.4",
    "django-taggit==6.1.0", "django-tasks==0.12.0", "django-treebeard==5.3.1", "draftjs_exporter==5.2.0",
    "et_xmlfile==2.0.0", "filetype==1.2.0", "laces==0.1.2", "modelsearch==1.3.2", "openpyxl==3.1.5", "soupsieve",
    "telepath==0.3.1", "willow==1.12.0",
)  # fmt: skip


@pytest.fixture(scope="module", params=["wagtail", "flask"])
def site(request, tmp_path_factory):
    """Its cache `server`, and `browser()`, which makes a client with its own cookies."""
    folders = [Path(__file__).parent, *([beside("wagtail", *WAGTAIL)] if request.param == "wagtail" else [])]
    server = servers.Server()
    address = f"127.0.0.1:{servers.free_port()}"
    command = [sys.executable, "-m", "gunicorn", "--preload", f"--workers={WORKERS}", f"--bind={address}"]
    command += [f"--env=CACHE_URL={server.url}", f"--pythonpath={','.join(map(str, folders))}"]

    with contextlib.ExitStack() as stack:
        stack.callback(server.kill)
        output = stack.enter_context(runs([*command, f"{request.param}_site:app"], tmp_path_factory.mktemp("site")))
        wait_until(lambda: "Booting worker" in output.read_text() or "Traceback" in output.read_text())
        assert "Traceback" not in output.read_text(), output.read_text()

        def browser():
            return stack.enter_context(httpx.Client(base_url=f"http://{address}", timeout=60, trust_env=False))

        yield SimpleNamespace(server=server, browser=browser)


def home_pages(browser):
    """Request the home page until every worker has answered twice. Returns the responses."""
    responses = []

    def all_have_answered():
        responses.extend(pool.map(browser.get, ["/"] * VISITORS))
        workers = [response.raise_for_status().headers["X-Worker"] for response in responses]
        return sum(workers.count(worker) >= 2 for worker in set(workers)) == WORKERS

    with ThreadPoolExecutor(VISITORS) as pool:
        wait_until(all_have_answered)
    return responses


def test_no_worker_serves_the_old_page_after_a_publish(site):
    browser = site.browser()
    for number in range(PUBLISHES):
        # These fill each worker's near cache.
        assert home_pages(browser)[-1].headers.get("X-Wagtail-Cache", "hit") == "hit"

        browser.post(f"/publish/title-{number}").raise_for_status()
        assert {response.text for response in home_pages(browser)} == {f"title-{number}"}


@pytest.mark.parametrize("seconds", [1, 3])
def test_stall_logs_no_visitor_out_and_fails_no_request(site, seconds):
    browsers = {f"visitor-{seconds}-{number}": site.browser() for number in range(VISITORS)}
    for name, browser in browsers.items():
        browser.post(f"/login/{name}").raise_for_status()
    is_over = threading.Event()

    def visit(browser):
        names = set()
        while not is_over.wait(0.02):
            names.add(browser.get("/account").raise_for_status().text)
        return names

    with ThreadPoolExecutor(VISITORS) as pool:
        seen = pool.map(visit, browsers.values())
        time.sleep(0.5)
        site.server.stop()
        time.sleep(seconds)
        site.server.resume()
        # Retries and replays have ended by then.
        time.sleep(3)
        is_over.set()

    assert list(seen) == [{name} for name in browsers]
