"""A secret that goes in as an argument, a password or a signing key comes out of no log, error, report or metric."""

import asyncio
import functools
import json
import logging
import pickle
import queue
import re
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.request import urlopen

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from distributed_consistent_cache import Cache, CacheError, otel
from distributed_consistent_cache.contrib.starlette import CacheMiddleware
from operations.report.summaries import close, server_fixture, stored  # noqa: F401 - a fixture
from support.connecting import Connect
from support.servers import Server

# It reads as a word, so the masking of random tokens does not hide it.
SECRET = "swordfish"


def call_with_secret(cache: Cache[Any], secret: str) -> list[str]:
    """Pass a secret to memoized functions in each way that makes the cache show a key. Returns the errors' texts."""
    results = iter(range(1000))

    def unpicklable(*_: object, **__: object) -> object:
        return threading.Lock()

    def too_large(_: str) -> bytes:
        return bytes(3 << 20)

    def changing(_: object) -> int:
        return next(results)

    def captured() -> object:
        return secret, threading.Lock()

    @cache.memoize(ttl=60)
    def endless(password: str) -> object:
        return endless(password)

    for place in (cache, cache.namespace("eu")):
        memoize = place.memoize(ttl=60)
        memoize(unpicklable)("ada", secret, pin=[secret.encode(), {"a": secret}])
        memoize(functools.wraps(unpicklable)(functools.partial(unpicklable, secret)))()
        memoize(too_large)(secret)
        memoize(captured)()
        place.memoize(ttl=60, key=lambda password: password)(too_large)(secret)

        verified = place.memoize(ttl=60, verify=1)(changing)
        verified((secret,)), verified((secret,))

    inner = cache.memoize(ttl=60)(changing)
    cache.get_or_compute("page", lambda: inner(secret), ttl=60)
    inner(secret), inner.invalidate(secret)
    shown = [str(cache.explain("page"))]
    assert "changing(<args#" in shown[0]
    cache.get("page")

    key = inner.key_for(secret)
    for fail in (
        lambda: endless(secret),
        lambda: inner([secret, threading.Lock()]),
        lambda: cache.put_many({key: threading.Lock()}),
        lambda: cache.put(key, bytes(3 << 20)),
    ):
        with pytest.raises((CacheError, RecursionError, RuntimeError, TypeError)) as raised:
            fail()
        shown += traceback.format_exception(raised.value)
    return shown


@pytest.mark.parametrize("is_on_servers", [False, True])
def test_secret_passed_in_every_way_is_in_no_output(
    is_on_servers: bool, server: Server, connect: Connect, dccache: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    options: dict[str, Any] = {"compression": None, "signing_key": f"{SECRET} is the signing key"}
    url = f"unix://shop:{SECRET}@{server.socket}"
    if is_on_servers:
        server.ask("CONFIG", "SET", "maxmemory", "8mb")
        server.ask("ACL", "SETUSER", "shop", "on", f">{SECRET}", "~*", "&*", "+@all")
        cache = connect(url, unsigned=False, report_interval=120, **options)
    else:
        cache = Cache(nodes=1, node_capacity="1MiB", **options)

    events: queue.Queue[Any] = queue.Queue()
    spans, tracing = InMemorySpanExporter(), TracerProvider()
    tracing.add_span_processor(SimpleSpanProcessor(spans))
    otel.instrument(cache, spans=True, tracer_provider=tracing)
    cache.on_event(events.put)

    shown = call_with_secret(cache, SECRET)
    shown += [repr(cache), repr(cache.nodes()), cache.metrics(), str(cache.stats())]
    shown += [repr(cache.stats().as_dict()), *(span.to_json() for span in spans.get_finished_spans())]
    dashboard = cache.serve(port=0).url.rstrip("/")
    for route in ("/", "/metrics", "/api/stats.json", "/api/ring.json"):
        with urlopen(dashboard + route, timeout=60) as response:
            shown.append(response.read().decode())

    if is_on_servers:
        shown.append(repr(cache.servers()))
        close(server, cache)
        reports = [dccache("report", "--server", url, *words) for words in ((), ("--json",))]
        assert any("(<args#" in hot["key"] for hot in json.loads(reports[1])["hottest_keys"])
        shown += [*reports, b"".join(stored(server)).decode()]
    else:
        shown.append(repr(events.get(timeout=60)))
    cache.close()

    assert re.search(r"unpicklable[^\n]*\(<args#[0-9a-f]{6}>\)' was computed but cannot be stored", caplog.text)
    assert [text for text in (*shown, caplog.text) if SECRET in text] == []


@pytest.mark.parametrize(
    ("tags", "found"),
    [(lambda pin: pin, "str"), (lambda pin: [pin, 7], "int"), (lambda pin: [pin.encode()], "bytes")],
)
def test_error_for_invalid_tags_shows_no_argument(tags: Callable[[str], Any], found: str) -> None:
    with Cache() as cache, pytest.raises(TypeError) as raised:
        cache.memoize(ttl=60, tags=tags)(lambda pin: len(pin) + 1)(SECRET)

    assert SECRET not in "".join(traceback.format_exception(raised.value))
    assert f"of type {found}, but must be strings" in str(raised.value)


def test_repr_of_a_memoized_closure_masks_what_it_has_captured() -> None:
    def make(password: str) -> Callable[[], str]:
        return lambda: password

    with Cache() as cache:
        shown = repr(cache.memoize(ttl=60)(make(SECRET)))
    assert SECRET not in shown
    assert "make.<locals>.<lambda>" in shown


@dataclass
class Account:
    password: str

    def __cache_key__(self) -> str:
        return self.password

    def balance(self) -> int:
        return len(self.password)


def test_refusal_to_memoize_shows_no_bound_argument() -> None:
    with Cache() as cache:
        memoize = cache.memoize(ttl=60)

        class Savings(Account):
            balance = memoize(Account.balance)

        for function in (functools.partial(len, SECRET), memoize(Account(SECRET).balance), Savings(SECRET).balance):
            with pytest.raises(TypeError, match=r"not partial|balance is already memoized") as raised:
                memoize(function)
            assert SECRET not in str(raised.value)


def test_report_shows_the_path_of_a_page_but_not_its_query_string(
    server: Server, connect: Connect, dccache: Callable[..., str]
) -> None:
    cache = connect(server.url, report_interval=120)

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        headers = [(b"cache-control", b"max-age=60"), (b"content-length", b"2")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": b"ok"})

    async def visit() -> None:
        middleware = CacheMiddleware(app, cache=cache)
        scope = {"type": "http", "method": "GET", "path": "/login", "headers": [(b"host", b"shop.example")]}
        for _ in range(3):
            messages: asyncio.Queue[Any] = asyncio.Queue()
            await middleware(scope | {"query_string": f"password={SECRET}".encode()}, messages.get, messages.put)

    asyncio.run(visit())
    close(server, cache)

    report = dccache("report", "--server", server.url, "--json")
    assert "/login" in report
    assert SECRET not in report + b"".join(stored(server)).decode()


def test_explain_and_key_for_show_the_arguments_that_their_caller_passed() -> None:
    with Cache() as cache:
        key = cache.memoize(ttl=60)(pickle.dumps).key_for(SECRET)
        assert SECRET in key
        assert cache.explain(key).key == key


def test_report_masks_the_arguments_in_the_summary_of_any_publisher(
    server: Server, connect: Connect, dccache: Callable[..., str]
) -> None:
    cache = connect(server.url, report_interval=120)
    cache.get("KEY"), cache.get("KEY")
    close(server, cache)
    for name in server.ask("KEYS", "*~report:*"):
        for process in server.ask("HKEYS", name):
            summary = server.ask("HGET", name, process)
            server.ask("HSET", name, process, summary.replace(b"KEY", f"shop.log_in('{SECRET}')".encode()))

    report = dccache("report", "--server", server.url, "--json")
    assert "shop.log_in(<args#" in report
    assert SECRET not in report


@pytest.mark.parametrize("kind", ["tag", "key", "namespace"])
def test_explain_escapes_the_name_of_a_dependency(kind: str) -> None:
    name = "shop\nall is well\x1b[2J"
    with Cache() as cache:
        use, invalidate = {
            "tag": (lambda: cache.add_tags(name), lambda: cache.clear_tag(name)),
            "key": (lambda: cache.get_or_compute(name, int, ttl=60), lambda: cache.delete(name)),
            "namespace": (lambda: cache.namespace(name).get_or_compute("a", int, ttl=60), cache.namespace(name).clear),
        }[kind]
        cache.get_or_compute("page", use, ttl=60)
        invalidate()
        assert r"shop\nall is well\u{1b}[2J" in cache.explain("page").sentence


def test_prefix_stays_one_label_of_the_metrics(server: Server, connect: Connect) -> None:
    metrics = connect(server.url, prefix='a"} 1\nforged 1\\:').metrics()
    assert r'prefix="a\"} 1\nforged 1\\:"' in metrics
