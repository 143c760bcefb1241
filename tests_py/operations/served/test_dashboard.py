"""The dashboard, in a real browser without a screen: it loads, draws, shows a failed node within two seconds, explains
keys, reports an unreachable server, and leaves the page untouched when nothing changes."""

import contextlib
import functools
import json
import os
import random
import re
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, Server
from support import servers, topologies
from support.browser import ARGUMENTS, LAPTOP, PHONE
from support.helpers import wait_until
from support.outside import CHROMIUM, needs
from support.zones import ZonedServers, wait_until_down, wait_until_settled

pytestmark = [needs("browser"), pytest.mark.slow]


SECONDS = 60_000
"""How long the browser waits for something to be there: a shared machine may be slow."""

STEPPED_CLOCK = """{
    const start = Date.UTC(2030, 0, 2, 3, 4, 5);
    let now = 0, asleep = 0, wake = null, rested = () => {};
    performance.now = () => now - asleep;
    window.Date = class extends Date {
        constructor() { super(start + now); }
        static now() { return start + now; }
    };
    AbortSignal.timeout = () => new AbortController().signal;
    window.setTimeout = (run, ms) => { wake = { run, at: now + ms }; rested(); };
    const poll = (run) => new Promise((done) => { rested = done; run(); });
    window.advance = async (seconds) => {
        const end = now + 1000 * seconds;
        while (wake.at <= end) { now = Math.max(now, wake.at); await poll(wake.run); }
        now = end;
    };
    window.suspend = (seconds) => { now += 1000 * seconds; asleep += 1000 * seconds; };
}"""
"""A clock that moves only with `advance(seconds)`, which finishes each poll that is due, and with `suspend(seconds)`,
which stops `performance.now()` as a sleeping computer does. Requests never time out."""

SET_HIDDEN = """hidden => {
    Object.defineProperty(document, "hidden", { get: () => hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def tab(browser: Any) -> Any:
    """One tab of each kind. Tests share them, because a new tab takes seconds."""

    @functools.cache
    def tab(has_touch: bool, is_stepped: bool) -> Any:
        page = browser.new_page(has_touch=has_touch, locale="en-GB", timezone_id="UTC")
        if is_stepped:
            page.add_init_script(STEPPED_CLOCK)
        return page

    return tab


@pytest.fixture
def open_page(tab: Any) -> Iterator[Any]:
    """Open a page and have the test fail at its end if the browser complained of anything, unless it may."""
    complaints: list[str] = []
    stack = contextlib.ExitStack()

    def listen(page: Any, event: str, listener: Any) -> None:
        page.on(event, listener)
        stack.callback(page.remove_listener, event, listener)

    def open_page(
        server: Server,
        *,
        may_complain: bool = False,
        viewport: dict[str, int] = LAPTOP,
        color_scheme: str = "light",
        has_touch: bool = False,
        is_stepped: bool = False,
    ) -> Any:
        page = tab(has_touch, is_stepped)
        page.set_default_timeout(SECONDS)
        page.set_viewport_size(viewport)
        page.emulate_media(color_scheme=color_scheme)
        if not may_complain:
            listen(page, "console", lambda message: complaints.append(f"{message.type}: {message.text}"))
        listen(page, "pageerror", lambda error: complaints.append(str(error)))
        listen(page, "request", lambda request: check_address(request.url))
        stack.callback(leave, page)
        stack.callback(page.unroute_all, behavior="ignoreErrors")
        page.goto(server.url)
        page.wait_for_selector("#connection[data-state=live]")
        return page

    def check_address(url: str) -> None:
        if not url.startswith(("http://127.0.0.1:", "data:")):
            complaints.append(f"asked for {url}")

    with stack:
        yield open_page
    assert complaints == []


@pytest.fixture
def cache() -> Iterator[Cache]:
    with Cache(5, 3, "250KiB", gossip_interval=0.05) as cache:
        cache.put_many((f"user:{number}", bytes(100), 1) for number in range(500))
        for number in range(1000):
            cache.get(f"user:{number}")
        yield cache


@pytest.fixture
def server(cache: Cache) -> Server:
    return cache.serve()


def leave(page: Any) -> None:
    """Call this before the server closes. Otherwise the page's next poll fails, and the browser logs an error."""
    page.goto("about:blank")


def wait_for_text(page: Any, selector: str, text: str) -> None:
    has = "([where, text]) => document.querySelector(where)?.textContent.includes(text)"
    page.wait_for_function(has, arg=[selector, text])


def text(page: Any, selector: str) -> str:
    return page.locator(selector).text_content()  # type: ignore[no-any-return]


def column(page: Any, head: str) -> list[str]:
    """The cells under this head in the table of nodes."""
    position = page.locator("#node-heads th").all_text_contents().index(head) + 1
    return page.locator(f"#nodes td:nth-child({position})").all_text_contents()  # type: ignore[no-any-return]


def test_dashboard_loads_and_renders(server: Server, open_page: Any) -> None:
    page = open_page(server)
    assert page.title() == "Cache"
    wait_for_text(page, "#summary", "5 nodes, 3 replicas of each entry")
    assert page.locator("#ring path.track").count() == 5
    assert page.locator("#ring-live").text_content() == "5 of 5"
    assert page.locator("#hit-rate").text_content() == "50.0 %"
    assert page.locator("#keys").text_content() == "500"
    assert page.locator("#nodes tr").count() == 5
    assert page.locator("#misses tr").count() == 7
    wait_for_text(page, "#misses tr:first-child", "500")
    assert page.locator("#missed").text_content() == "500 of 1,000 gets missed"
    wait_for_text(page, "#nodes tr:first-child", "of 250 KiB")
    # A ring whose arcs are equal when the shares are.
    boxes = [page.locator("#ring path.track").nth(number).bounding_box() for number in range(5)]
    assert all(box["width"] > 20 and box["height"] > 20 for box in boxes)


def test_partition_is_shown_until_it_heals(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server)
    cache.cut([0, 1], [2, 3, 4])
    wait_for_text(page, "#outage", "The network is partitioned.")
    wait_for_text(page, "#verdict", "network is partitioned")
    wait_for_text(page, "#outage", "Nodes 0, 1 cannot reach nodes 2\N{EN DASH}4.")

    cache.heal()
    page.wait_for_selector("#outage", state="hidden")
    assert "partitioned" not in page.locator("#verdict").text_content()


@pytest.mark.parametrize(
    ("cuts", "expected"),
    [
        ([(range(6), range(6, 12))], "Nodes 0-5 cannot reach nodes 6-11."),
        ([([0, 2, 3, 4, 11], [7])], "Nodes 0, 2-4, 11 cannot reach node 7."),
        (
            [(range(4), range(4, 12)), (range(4, 8), range(8, 12))],
            "Nodes 0-3 cannot reach nodes 4-11. Nodes 4-7 cannot reach nodes 8-11.",
        ),
    ],
    ids=["halves", "some nodes", "thirds"],
)
def test_groups_of_a_partition_are_named_once(cuts: list[Any], expected: str, open_page: Any) -> None:
    with Cache(12, 3) as cache:
        for sides in cuts:
            cache.cut(*sides)
        page = open_page(cache.serve(), is_stepped=True)

        assert text(page, "#outage").replace("\N{EN DASH}", "-") == f"The network is partitioned. {expected}"
        assert column(page, "state") == ["live"] * 12


def get(cache: Cache, *, hits: int = 0, misses: int = 0) -> None:
    cache.put("present", 1)
    for key in ["present"] * hits + ["absent"] * misses:
        cache.get(key)


def advance(page: Any, seconds: int) -> None:
    page.evaluate("seconds => advance(seconds)", seconds)


def hit_rate(page: Any) -> tuple[str, str]:
    return text(page, "#hit-rate-title"), text(page, "#hit-rate")


def test_hit_rate_covers_the_last_sixty_seconds(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server, is_stepped=True)
    get(cache, hits=30)
    advance(page, 1)
    get(cache, misses=10)
    advance(page, 9)
    assert text(page, "#hit-rate") == "75.0 %"
    assert text(page, "#hit-rate-title") == "Hit rate, last 10 s"

    advance(page, 50)
    assert hit_rate(page) == ("Hit rate, last minute", "75.0 %")
    advance(page, 1)
    assert hit_rate(page) == ("Hit rate, last minute", "0.0 %")
    advance(page, 1)
    assert (*hit_rate(page), text(page, "#hit-rate-note")) == ("Hit rate", "51.0 %", "overall, now idle")


@pytest.mark.parametrize(("hits", "misses"), [(2000, 10), (5000, 5000)], ids=["fewer misses", "more of all"])
def test_hit_rate_starts_anew_after_a_restart(hits: int, misses: int, open_page: Any) -> None:
    with Cache(3, gossip_interval=None) as cache:
        get(cache, misses=1000)
        server = cache.serve()
        page = open_page(server, is_stepped=True)
        advance(page, 3)

    with Cache(3, gossip_interval=None) as cache, cache.serve(port=server.port):
        get(cache, hits=hits, misses=misses)
        advance(page, 1)
        get(cache, hits=10, misses=30)
        advance(page, 1)

        assert text(page, "#hit-rate") == "25.0 %"


def test_hit_rate_covers_the_last_minute_of_a_hidden_tab(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server, is_stepped=True)
    advance(page, 2)
    page.evaluate(SET_HIDDEN, True)
    get(cache, hits=590)
    advance(page, 90)
    get(cache, hits=100, misses=300)
    advance(page, 30)

    page.evaluate(SET_HIDDEN, False)
    page.wait_for_selector("#connection[data-state=live]")

    assert text(page, "#hit-rate") == "25.0 %"


def test_hit_rate_leaves_out_the_time_of_a_suspended_tab(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server, is_stepped=True)
    advance(page, 2)
    get(cache, hits=590)
    page.evaluate("suspend(120)")
    advance(page, 0)
    assert text(page, "#hit-rate") == "\N{EN DASH}"

    get(cache, misses=410)
    advance(page, 1)
    assert hit_rate(page) == ("Hit rate, last 1 s", "0.0 %")


def test_ring_has_three_arcs_after_a_restart_with_three_nodes(open_page: Any) -> None:
    with Cache(5, 3) as cache:
        server = cache.serve()
        page = open_page(server, is_stepped=True)
        assert page.locator("#arcs > g").count() == 5

    with Cache(3, 3) as cache, cache.serve(port=server.port):
        advance(page, 1)

        assert page.locator("#arcs > g").count() == 3
        assert column(page, "share") == ["33.3 %"] * 3


def test_nodes_at_their_entry_limit_are_full(open_page: Any) -> None:
    with Cache(3, 3, node_entries=100) as cache:
        cache.put_many({f"user:{number}": number for number in range(500)})
        page = open_page(cache.serve(), is_stepped=True)

        assert text(page, "#memory") == "100.0 %"
        assert text(page, "#memory-note").startswith("300 of 300 entries, ")
        assert text(page, "#ring-said").count("100.0 % full") == 3
        assert page.locator("#nodes .bar > div[data-width='100.0%']").count() == 3
        assert text(page, "#nodes").count("100 of 100 entries") == 3

        cache.fail_node(0)
        advance(page, 1)
        assert text(page, "#memory-note").startswith("200 of 200 entries, ")


def test_nodes_far_from_their_entry_limit_show_their_memory(open_page: Any) -> None:
    with Cache(1, 1, "256KiB", node_entries=1000) as cache:
        cache.put_many({f"user:{number}": random.Random(number).randbytes(10_000) for number in range(10)})
        page = open_page(cache.serve(), is_stepped=True)

        stats = cache.stats()
        assert text(page, "#memory") == f"{100 * stats.bytes_used / stats.bytes_max:.1f} %"
        assert text(page, "#memory-note").endswith(" of 256 KiB")


def test_writes_are_healthy_until_their_replication_is_overdue(open_page: Any) -> None:
    with Cache(3, 3, write_quorum="one", gossip_interval=None) as cache:
        server = cache.serve()
        cache.put_many({f"user:{number}": number for number in range(6)})
        # This counts the writes at once. The route waits only briefly for its count.
        cache.metrics()
        # The page gets this report later, so a slow browser does not make the writes older.
        with urllib.request.urlopen(f"{server.url}api/stats.json") as answer:
            stats = json.load(answer)
        assert stats["unseen_writes"] == 6
        page = open_page(server)

        page.route("**/api/stats.json", lambda route: route.fulfill(json=stats))
        wait_for_text(page, "#verdict[data-good=true]", "Recent writes are replicating")
        assert "Unreplicated writes6" in text(page, "#gossip")

        page.unroute_all(behavior="wait")
        wait_for_text(page, "#verdict[data-good=false]", "Some writes are not on every replica after 5 s")
        cache.sync()
        wait_for_text(page, "#verdict[data-good=true]", "All replicas are in sync")
        leave(page)


@pytest.mark.timing
def test_six_writes_a_second_with_a_write_quorum_of_one_are_healthy(open_page: Any) -> None:
    with Cache(5, 3, write_quorum="one") as cache:
        page = open_page(cache.serve(), is_stepped=True)

        for number in range(42):
            time.sleep(1 / 6)
            cache.put(f"user:{number}", number)
            advance(page, 1)
            assert page.locator("#verdict").get_attribute("data-good") == "true", text(page, "#verdict")


def test_charts_update_with_traffic(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server)
    ended = threading.Event()

    def work() -> None:
        while not ended.wait(0.005):
            for number in range(50):
                cache.get(f"user:{number}")
            cache.put_many((f"more:{random.randrange(10**6)}", bytes(1000)) for _ in range(20))

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        drawn = """([id, lines]) => {
            const path = document.querySelector(`#${id} path`).getAttribute("d") ?? "";
            return path.split("L").length > lines;
        }"""
        for name, lines in (("hit-rate", 1), ("operations", 2), ("latency", 1), ("evictions", 2)):
            page.wait_for_function(drawn, arg=[f"chart-{name}", lines])
        wait_for_text(page, "#p50-note", "overall")
        assert page.locator("#p50").text_content().endswith(("ns", "µs", "ms"))
        assert page.locator("#operations").text_content() != "0"
        assert "L" in page.locator("#chart-operations path").nth(1).get_attribute("d")
    finally:
        ended.set()
        thread.join(30)


@pytest.mark.timing(alone=True)
def test_node_failure_and_recovery_show_within_two_seconds(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server)
    for lose_memory, state in ((True, "failed"), (False, "unreachable")):
        page.wait_for_timeout(random.Random(state).randrange(1000))
        cache.fail_node(3, lose_memory=lose_memory)
        failed_at = time.monotonic()
        page.wait_for_selector("#ring path.gone", state="attached")
        wait_for_text(page, "#nodes tr:nth-child(4)", state)
        assert time.monotonic() - failed_at < 2
        assert page.locator("#ring .down").text_content() == f"node 3: {state}"
        assert page.locator("#ring-live").text_content() == "4 of 5"
        assert "node 3" in page.locator("#ring-said").text_content()
        assert f"Node 3: {state}" in page.locator("#verdict").text_content()
        cache.recover_node(3)
        wait_for_text(page, "#ring-live", "5 of 5")
        page.wait_for_selector("#ring path.gone", state="detached")
        wait_for_text(page, "#nodes tr:nth-child(4)", "live")


OVERPRINTED_LABELS = """() => {
    const labels = [...document.querySelectorAll("#arcs text")].filter(
        (label) => label.checkVisibility({ visibilityProperty: true }));
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    return labels.flatMap((one, at) => labels.slice(0, at)
        .filter((other) => overlap(one.getBoundingClientRect(), other.getBoundingClientRect()))
        .map((other) => [one.textContent, other.textContent]));
}"""


@pytest.mark.parametrize("nodes", [10, 100])
def test_ring_labels_do_not_overprint_when_neighbours_fail(nodes: int, open_page: Any) -> None:
    with Cache(nodes, 3, gossip_interval=None) as cache:
        for node in (0, 1, 2, 3, nodes - 1):
            cache.fail_node(node)
        page = open_page(cache.serve())

        assert page.evaluate(OVERPRINTED_LABELS) == []
        assert page.locator("#ring .down").first.is_visible()
        assert f"Nodes 0, 1, 2, 3, {nodes - 1}: failed" in page.locator("#verdict").text_content()
        leave(page)


def test_added_and_removed_nodes_are_shown(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server)
    cache.add_node()
    wait_for_text(page, "#summary", "6 nodes")
    assert page.locator("#nodes tr").count() == page.locator("#ring path.track").count() == 6
    cache.remove_node(0)
    wait_for_text(page, "#summary", "5 nodes")
    page.wait_for_function("() => document.querySelectorAll('#ring path.track').length === 5")
    assert page.locator("#nodes tr td:first-child").all_text_contents() == ["1", "2", "3", "4", "5"]


def explain(page: Any, key: str) -> str:
    page.fill("#key", key)
    page.press("#key", "Enter")
    # Characters that are not seen, or turn the direction of reading, are written out.
    seen = "".join(char if char.isprintable() else f"\\u{{{ord(char):x}}}" for char in key[:50])
    page.wait_for_function("key => document.querySelector('#said').textContent.includes(key)", arg=seen)
    return page.locator("#said").text_content()  # type: ignore[no-any-return]


def test_the_key_explorer_answers(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server)
    cache.put("user:1", "Ada", 2**62 + 1)
    assert f"A get finds the value with timestamp {2**62 + 1}." in explain(page, "user:1")
    assert page.locator("#owner-rows tr").count() == 3
    assert page.locator("#owner-rows tr").first.locator("td").all_text_contents()[1:5] == [
        "live", "yes", "live", f"{2**62 + 1}",
    ]  # fmt: skip
    assert "no live node has it" in explain(page, "absent")
    cache.remove("user:2")
    assert "the key was removed" in explain(page, "user:2")
    cache.fail_node(cache.owners("user:3")[0])
    explain(page, "user:3")
    assert "no answer" in page.locator("#owner-rows").text_content()


def test_explanation_shows_its_time_after_its_nodes_fail(open_page: Any) -> None:
    # A gossip round between two failures would copy the key to a node that stays up.
    with Cache(5, 3, gossip_interval=None) as cache:
        cache.put("user:1", "Ada")
        page = open_page(cache.serve(), is_stepped=True)
        explain(page, "user:1")
        for node in cache.owners("user:1"):
            cache.fail_node(node)
        advance(page, 3)
        assert text(page, "#said").startswith("As of 02/01/2030, 03:04:05: A get finds the value")

        page.click("button")
        wait_for_text(page, "#said", "As of 02/01/2030, 03:04:08: A get misses")
        leave(page)


def test_lru_order_is_promised_only_for_nodes(server: Server, open_page: Any, start_server: Any, connect: Any) -> None:
    assert text(open_page(server, is_stepped=True), "#said").endswith("Does not affect LRU order.")

    page = open_page(connect(start_server().url).serve(), is_stepped=True)
    assert text(page, "#said").endswith("each replica. A server counts this as a use of the key.")


def test_hostile_keys_are_escaped(cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server)
    markup = ("<img src=x onerror=document.title=1>", "</script><script>document.title=1</script>")
    for key in (*markup, "a&b=c#d+e %41 \u202e日本"):
        cache.put(key, 1)
        assert "A get finds the value" in explain(page, key)
    assert page.title() == "Cache"
    assert page.locator("#said img, #said script").count() == 0


def test_key_explorer_shows_an_error_for_an_invalid_key(server: Server, open_page: Any) -> None:
    # The browser itself tells its console of every answer that is an error.
    page = open_page(server, may_complain=True)
    page.fill("#key", "k" * 70_000)
    page.click("button")
    page.wait_for_selector("#said[data-kind=wrong]")
    assert page.locator("#owners").is_hidden()


def test_lost_connection_is_reported_and_restored(cache: Cache, open_page: Any) -> None:
    server = cache.serve()
    page = open_page(server, may_complain=True)
    server.close()
    page.wait_for_selector("#connection[data-state=lost]")
    assert page.locator("#lost").is_visible()
    assert "Connection lost: the application process does not answer." in page.locator("#lost").text_content()
    assert page.locator("#lost").get_attribute("role") == "alert"
    again = cache.serve(port=server.port)
    page.wait_for_selector("#connection[data-state=live]")
    assert page.locator("#lost").is_hidden()
    again.close()
    # Another cache at the same address begins anew.
    with Cache(2, 1) as other, other.serve(port=server.port):
        wait_for_text(page, "#summary", "2 nodes, 1 replica of each entry")
        assert page.locator("#nodes tr").count() == 2


def test_request_without_a_response_is_reported_as_a_timeout(server: Server, open_page: Any) -> None:
    page = open_page(server, may_complain=True)
    page.route("**/api/stats.json", lambda route: None)
    wait_for_text(page, "#lost", "Connection lost: the request timed out.")


@pytest.mark.timing
def test_dom_is_not_updated_while_nothing_changes(open_page: Any) -> None:
    with Cache(3, gossip_interval=None) as cache:
        cache.put("key", 1)
        server = cache.serve()
        page = open_page(server)
        polls = []
        page.on("response", lambda response: polls.append(response.url))
        # The gauges and the rates of the first seconds.
        page.wait_for_timeout(3500)
        page.evaluate(
            """() => {
                window.touched = [];
                const name = (one) => one.type + " " + (one.target.id || one.target.outerHTML);
                const all = { subtree: true, childList: true, attributes: true, characterData: true };
                new MutationObserver((list) => window.touched.push(...list.map(name))).observe(document, all);
            }"""
        )
        polls.clear()
        page.wait_for_timeout(4000)
        assert 3 <= len(polls) <= 5, polls
        assert page.evaluate("window.touched") == []
        # And the eye of the test is open.
        cache.put("key", 2)
        page.wait_for_function("() => window.touched.length > 0")
        leave(page)


@pytest.mark.timing
def test_polling_slows_while_the_page_is_hidden(server: Server, open_page: Any) -> None:
    page = open_page(server)
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    page.evaluate(SET_HIDDEN, True)
    page.wait_for_selector("#connection[data-state=paused]")
    asked.clear()
    page.wait_for_timeout(2500)
    assert asked == []
    page.evaluate(SET_HIDDEN, False)
    page.wait_for_selector("#connection[data-state=live]")
    assert asked


CONTRAST = """() => {
    const parse = (color) => color.match(/[\\d.]+/g).map(Number);
    const luminance = ([r, g, b]) => {
        const linear = (v) => v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4;
        const [x, y, z] = [r, g, b].map((v) => linear(v / 255));
        return 0.2126 * x + 0.7152 * y + 0.0722 * z;
    };
    const behind = (node) => {
        for (; node; node = node.parentElement) {
            const color = parse(getComputedStyle(node).backgroundColor);
            if (color.length === 3 || color[3] === 1) return color;
        }
        return [255, 255, 255];
    };
    const low = [];
    const all = "h1, h2, p, dt, dd, th, td, span, button, input, figcaption, footer, a";
    for (const node of document.querySelectorAll(all)) {
        if (!node.textContent.trim() || !node.checkVisibility()) continue;
        const [a, b] = [luminance(parse(getComputedStyle(node).color)), luminance(behind(node))];
        const ratio = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
        if (ratio < 4.5) low.push(`${ratio.toFixed(2)} ${node.outerHTML.slice(0, 80)}`);
    }
    return low;
}"""


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_light_and_dark_mode_are_readable(scheme: str, cache: Cache, server: Server, open_page: Any) -> None:
    page = open_page(server, color_scheme=scheme)
    cache.fail_node(2)
    page.wait_for_selector("#ring path.gone", state="attached")
    explain(page, "user:1")
    (red, *_) = page.evaluate("getComputedStyle(document.body).backgroundColor.match(/\\d+/g).map(Number)")
    assert (red < 64) == (scheme == "dark")
    assert page.evaluate(CONTRAST) == []


def test_a_failed_shard_is_listed_before_advice_that_all_shards_share(open_page: Any) -> None:
    with topologies.Cluster() as cluster, Cache.connect(cluster.url, timeout=5, unsigned=True) as cache:
        page = open_page(cache.serve())
        wait_for_text(page, "#troubles", "Servers 0, 1, 2: ")

        cluster.primaries[2].kill()

        wait_for_text(page, "#troubles li:first-child", " is down: ")
        assert page.locator("#troubles").text_content().count("maxmemory-clients") == 1
        leave(page)


def test_servers_are_shown_with_their_problems(open_page: Any) -> None:
    three = [servers.Server() for _ in range(3)]
    with Cache.connect([server.url for server in three], replicas=2, timeout=5) as cache, cache.serve() as served:
        cache.put_many({f"user:{number}": number for number in range(500)})
        page = open_page(served, viewport=PHONE | {"width": 320})
        wait_for_text(page, "#summary", "3 servers, 2 replicas of each entry")
        wait_for_text(page, "#keys", "500")
        wait_for_text(page, "#verdict", "All servers are in sync")
        wait_for_text(page, "#gossip", "Replicas per key in use2.00 of 2")
        assert sum(map(int, page.locator("#nodes td:nth-child(5)").all_text_contents())) == 1000
        three[1].kill()
        (down,) = [server.id for server in cache.servers() if server.address == three[1].url]
        wait_for_text(page, "#verdict", f"Server {down}: down")
        wait_for_text(page, "#ring .down", f"server {down}: down")
        wait_for_text(page, "#ring-live", "2 of 3")
        wait_for_text(page, "#outage", f"Server {down} is down.")
        wait_for_text(page, "#troubles", f"Server {down} is down: ")
        wait_for_text(page, f"#nodes tr:nth-child({down + 1})", three[1].url)
        explain(page, "user:1")
        assert page.locator("#owner-rows tr").count() == 2
        assert page.evaluate("document.documentElement.scrollWidth") <= 320
        assert page.evaluate(CONTRAST) == []
        leave(page)
    for server in three:
        server.kill()


def test_zones_are_shown_with_what_may_fail(open_page: Any, start_server: Any, connect: Any) -> None:
    zones = ["a", "b", "c" * 63]
    fleet = ZonedServers(start_server, zones)
    cache = connect(fleet.urls, replicas=2)
    with cache.serve() as served:
        page = open_page(served, viewport=PHONE | {"width": 320})
        wait_for_text(page, "#gossip", "Servers that may fail1Zones that may fail1Zone a1 of 1 live")
        assert page.locator("#nodes td:nth-child(11)").all_text_contents() == zones
        assert page.evaluate("document.documentElement.scrollWidth") <= 320

        cache.change_placement(zones="none")
        page.wait_for_function("() => !document.querySelector('#node-heads').textContent.includes('zone')")
        assert page.locator("#nodes td:nth-child(11)").all_text_contents() == [server.url for server in fleet.servers]

        fleet.kill("a")
        wait_for_text(page, "#gossip", "Servers that may fail0Replicas per key")
        leave(page)


def check_healthy_servers(page: Any, cache: Cache, *, count: int, replicas: int) -> None:
    """Make some calls, and compare the page with them."""
    cache.put_many({f"user:{number}": number for number in range(99)} | {"present": 1})

    def is_counted() -> bool:
        advance(page, 1)
        entries = sum(int(cell) for cell in column(page, "entries") if cell.isdigit())
        is_complete = (text(page, "#keys"), entries) == ("100", 100 * replicas)
        return is_complete and text(page, "#memory-note").endswith(f" of {count} GiB")

    wait_until(is_counted)
    get(cache, hits=30, misses=10)
    advance(page, 1)

    assert text(page, "#hit-rate") == "75.0 %"
    assert text(page, "#missed") == "10 of 40 gets missed"
    assert text(page, "#ring-live") == f"{count} of {count}"
    assert page.locator("#ring path.track").count() == count
    assert column(page, "state") == ["live"] * count
    assert page.locator("#verdict").get_attribute("data-good") == "true"
    assert "A get finds the value" in explain(page, "user:1")
    assert page.locator("#owner-rows tr").count() == replicas
    assert overflows(page) == []


def test_sentinel_is_shown_as_its_primary_without_passwords(open_page: Any, connect: Any) -> None:
    sentinels = topologies.shared_sentinels()
    cache = connect(sentinels.url, prefix="dashboard:", unsigned=True)
    page = open_page(cache.serve(), is_stepped=True)

    check_healthy_servers(page, cache, count=1, replicas=1)
    assert text(page, "#summary").startswith("1 server; ")
    assert sentinels.primary.address in column(page, "address")[0]
    assert sentinels.PASSWORD not in page.content()
    assert sentinels.SENTINEL_PASSWORD not in page.content()


def test_cluster_is_shown_as_its_primaries_with_their_slots(open_page: Any) -> None:
    with topologies.Cluster() as cluster, Cache.connect(cluster.url, timeout=5, unsigned=True) as cache:
        page = open_page(cache.serve(), is_stepped=True)

        check_healthy_servers(page, cache, count=3, replicas=1)
        assert text(page, "#summary").startswith("3 servers; ")
        assert column(page, "share") == ["33.3 %"] * 3
        assert sorted(column(page, "address")) == sorted(node.url for node in cluster.primaries)


def test_fleet_keeps_the_arcs_of_a_failed_zone(open_page: Any, start_server: Any, connect: Any) -> None:
    fleet = ZonedServers(start_server, "aabbcc")
    cache = connect(fleet.urls, replicas=3)
    wait_until_settled(cache)
    served = cache.serve()
    page = open_page(served, is_stepped=True)
    check_healthy_servers(page, cache, count=6, replicas=3)
    assert column(page, "zone") == list("aabbcc")
    shares = column(page, "share")

    fleet.kill("a")
    wait_until_down(cache, 2)
    page = open_page(served, is_stepped=True)

    assert text(page, "#outage") == "2 servers are down."
    assert "Zone a0 of 2 liveZone b2 of 2 live" in text(page, "#gossip")
    assert re.findall(r"down, (\S+ %) of the partitions", text(page, "#ring-said")) == shares[:2]


def test_capacity_has_no_percentage_if_a_server_has_no_limit(open_page: Any, start_server: Any, connect: Any) -> None:
    cache = connect([start_server().url, start_server("--maxmemory", "0").url])
    page = open_page(cache.serve())

    wait_for_text(page, "#memory-note", "no limit")
    assert text(page, "#memory").endswith("iB")
    leave(page)


def overflows(page: Any) -> list[str]:
    """The elements that reach into the padding of their card or tile, or past the window."""
    return page.evaluate(  # type: ignore[no-any-return]
        """() => [...document.querySelectorAll("h1, h2, p, dd, dt, td, th, span, button")].filter((node) => {
            const frame = node.closest(".tiles > div, .card, body");
            const right = frame.getBoundingClientRect().right - parseFloat(getComputedStyle(frame).paddingRight);
            return !node.closest(".wide") && node.getBoundingClientRect().right > right + 1;
        }).map((node) => node.outerHTML.slice(0, 80))"""
    )


@pytest.mark.parametrize("width", [610, 620, 700, 961, 1000, 1100])
def test_cards_hold_their_contents_in_a_narrow_window(width: int, server: Server, open_page: Any) -> None:
    page = open_page(server, viewport=LAPTOP | {"width": width}, is_stepped=True)

    assert overflows(page) == []
    assert page.evaluate("document.documentElement.scrollWidth") <= width


@pytest.mark.parametrize("width", [320, 390, 768])
def test_dashboard_fits_a_small_screen(width: int, server: Server, open_page: Any) -> None:
    page = open_page(server, viewport=PHONE | {"width": width}, has_touch=True)
    explain(page, "user:1")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    # Wide tables scroll in their own frame, and nothing else is cut off.
    cut = page.evaluate(
        """() => [...document.querySelectorAll("h1, h2, dd, dt, button, .tiles dd, .axis span")]
            .filter((node) => node.scrollWidth > node.clientWidth + 1 && getComputedStyle(node).display !== "inline")
            .map((node) => node.outerHTML.slice(0, 80))"""
    )
    assert cut == []
    for selector in ("#key", "button"):
        assert page.locator(selector).bounding_box()["height"] >= 36, "big enough for a finger"


def large(value: Any, name: str = "") -> Any:
    """A report with every number large, and its latencies as they are."""
    if isinstance(value, list) and not name.startswith("latency"):
        return [large(one) for one in value]
    if isinstance(value, dict):
        return {name: large(one, name) for name, one in value.items()}
    is_count = type(value) is int and name not in {"id", "epoch", "replicas"}
    return value * 123_456_789 + 98_765_432_101 if is_count else value


@pytest.mark.parametrize("width", [320, 390, 620, 800, 1000])
def test_large_numbers_and_long_names_do_not_overflow(width: int, cache: Cache, server: Server, open_page: Any) -> None:
    cache.fail_node(2)
    page = open_page(server, viewport=PHONE | {"width": width})
    with urllib.request.urlopen(f"{server.url}api/stats.json") as answer:
        stats = large(json.load(answer))
    stats["process"]["program"] = "python3 " + "name" * 12
    page.route("**/api/stats.json", lambda route: route.fulfill(json=stats))
    explain(page, "user:" + "x" * 300)
    page.wait_for_function("() => document.querySelector('#keys').textContent.endsWith('B')")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert overflows(page) == []


def test_integers_keep_their_precision_and_special_characters_are_escaped(
    cache: Cache, server: Server, open_page: Any
) -> None:
    page = open_page(server)
    key = 'a\x1b[2J\u202e"1234567890123456789"\\'
    for timestamp in (2**53 + 1, 2**63 - 1):
        cache.put(key, 1, timestamp=timestamp)
        explain(page, key)
        wait_for_text(page, "#said", f"timestamp {timestamp}")
        wait_for_text(page, "#owner-rows tr:first-child", str(timestamp))
    said = page.locator("#said").text_content()
    assert r"a\u{1b}[2J\u{202e}" in said
    assert '"1234567890123456789"' in said
    assert said.isprintable()


def test_dashboard_names_its_process_and_excludes_the_memory_of_failed_nodes(
    cache: Cache, server: Server, open_page: Any
) -> None:
    page = open_page(server)
    wait_for_text(page, "#summary", f"process {os.getpid()}, py")
    wait_for_text(page, "#memory-note", "of 1.22 MiB")
    cache.fail_node(1)
    wait_for_text(page, "#memory-note", "of 0.977 MiB")
    wait_for_text(page, "#nodes tr:nth-child(2) td:nth-child(4)", "\N{EN DASH}")


def test_dashboard_is_usable_by_keyboard(server: Server, open_page: Any) -> None:
    page = open_page(server)
    reached = []
    for _ in range(12):
        page.keyboard.press("Tab")
        name, outline = page.evaluate(
            """() => { const at = document.activeElement;
                const name = at.id || at.getAttribute("href") || at.className || at.tagName;
                return [name, getComputedStyle(at).outlineStyle]; }"""
        )
        if name == "BODY":
            break
        assert outline != "none", f"{name} shows no focus"
        reached.append(name)
        if name == "key":
            page.keyboard.type("user:1")
            page.keyboard.press("Enter")
            page.wait_for_selector("#said[data-kind=hit]")
    assert [name for name in reached if name != "owners"] == [
        "wide", "key", "BUTTON", "/metrics", "/api/stats.json", "/api/ring.json",
    ]  # fmt: skip
    assert "owners" in reached
    assert page.locator("#connection").get_attribute("aria-live") == "polite"
    unnamed = page.locator("svg[role=img]:not([aria-label]):not([aria-labelledby])").count()
    assert unnamed == 0


def test_screenshot_is_saved(tmp_path: Path, open_page: Any) -> None:
    """SCREENSHOT=docs/dashboard.png keeps it, and its top part for the README."""
    kept = os.environ.get("SCREENSHOT")
    chance = random.Random(1)
    with Cache(5, 3, "256KiB", gossip_interval=0.05) as cache:
        ended = threading.Event()

        def work() -> None:
            while not ended.wait(chance.uniform(0.002, 0.02)):
                for _ in range(chance.randrange(20, 60)):
                    key = f"user:{int(chance.paretovariate(0.6)) % 6000}"
                    if cache.get(key)[1] < 0:
                        cache.put(key, chance.randbytes(chance.randrange(20, 400)))
                cache.remove(f"user:{chance.randrange(6000)}")

        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        page = open_page(cache.serve(), color_scheme="light")
        try:
            page.wait_for_timeout(45_000 if kept else 2_000)
            cache.fail_node(3)
            page.wait_for_selector("#ring path.gone", state="attached")
            page.wait_for_timeout(9_000 if kept else 100)
            explain(page, "user:7")
            path = Path(kept) if kept else tmp_path / "dashboard.png"
            page.screenshot(path=path, full_page=True)
            charts_y = page.evaluate("document.querySelector('.chart').offsetTop")
            top = {"x": 40, "y": 0, "width": 1200, "height": charts_y - 2}
            page.screenshot(path=path.with_stem(f"{path.stem}-overview"), full_page=True, clip=top)
            leave(page)
        finally:
            ended.set()
            thread.join(30)
    assert 20_000 < path.stat().st_size < 300_000
