"""`dccache report --serve`: its routes, and its dashboard in a real browser."""

import http.client
import json
import os
import signal
import subprocess
import sys
import time
from urllib.parse import urlsplit

import pytest

from distributed_consistent_cache.__main__ import main
from support.browser import ARGUMENTS, LAPTOP, PHONE
from support.outside import CHROMIUM, needs
from support.topologies import poll

HOSTILE = "<img src=x onerror=alert(1)></script>\u202e" + "W" * 150


@pytest.fixture
def served(server, connect, report):
    """The process of the command, its URL, and a cache with a finding."""
    cache = connect(server.url, staleness=0.2)
    offers = cache.memoize(lambda *_: 1, ttl=60)
    for _ in range(20):
        offers(time.time())
        cache.namespace(HOSTILE).get_or_compute(HOSTILE, int, ttl=60)
    poll(lambda: report(server.url)["calls"] == 40, "the summary")
    command = [sys.executable, "-m", "distributed_consistent_cache", "report", "--server", server.url, "--serve"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, process.stdout.readline().split()[4], cache
        finally:
            process.kill()


def get(url, path, **headers):
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=60)
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def test_routes_answer_only_this_machine(served):
    process, url, _ = served
    assert json.loads(get(url, "/report.json")[1])["calls"] == 40
    assert 'dcc_report_findings{prefix="shop:",kind="time_in_key"} 1\n' in get(url, "/metrics")[1]
    assert get(url, "/other")[0] == 404
    hosts = ("localhost:1", "[::1]", "shop.example", "localhost.example", "[")
    assert [get(url, "/metrics", Host=host)[0] for host in hosts] == [200, 200, 403, 403, 403]
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == 130


def test_remote_host_must_be_allowed(server, connect, capsys):
    connect(server.url)
    with pytest.raises(SystemExit, match="2"):
        main(["report", "--server", server.url, "--serve", "--host", "0.0.0.0"])
    assert "--allow-remote" in capsys.readouterr().err


@needs("browser")
@pytest.mark.slow
def test_dashboard_shows_text_fits_a_phone_and_updates(served):
    from playwright.sync_api import expect, sync_playwright

    process, url, cache = served
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS).new_page()
        complaints = []
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", complaints.append)
        page.clock.install()
        page.goto(url)
        assert "the key contains the current time" in page.locator("#findings li").first.text_content()
        for name, viewport in (("desktop", LAPTOP), ("phone", PHONE)):
            page.set_viewport_size(viewport)
            assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
            if folder := os.environ.get("SCREENSHOTS"):
                page.screenshot(path=f"{folder}/report-{name}.png", full_page=True)
        cache.get("later:1")
        poll(lambda: page.clock.run_for(5000) or "later:*" in page.text_content("main"), "the update")
        assert "<img src=x onerror=alert(1)></script>\\u202e" in page.text_content("main")
        assert (page.locator("img").count(), complaints) == (0, [])
        expect(page.locator("#lost")).to_be_hidden()
        process.kill()
        poll(lambda: page.clock.run_for(5000) or page.is_visible("#lost"), "the warning")
