"""Each framework backend exposes its `Cache`, and Django has a command for the report."""

import asyncio
import json

import httpx
from celery import Celery
from dogpile.cache import make_region
from fastapi import FastAPI, Response

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib import cachelib, celery, requests_cache
from distributed_consistent_cache.contrib.starlette import CacheMiddleware


def test_backends_expose_the_cache_that_they_use():
    backends = [
        (cachelib.Cache("exposed"), lambda backend: backend.get("key")),
        (requests_cache.Cache("exposed"), lambda backend: backend.get_response("key")),
        (celery.Backend(Celery(set_as_current=False), "memory://"), lambda backend: backend.get("key")),
        (make_region().configure("distributed_consistent_cache").backend, lambda backend: backend.get("key")),
    ]
    for backend, read in backends:
        assert isinstance(backend.cache, Cache)
        before = backend.cache.stats().misses
        read(backend)
        assert backend.cache.stats().misses > before


def test_django_command_reports_on_an_entry_of_caches(server, run_program):
    output = run_program(f"""
        import io, json, time
        import django
        from django.conf import settings
        from django.core.management import CommandError, call_command

        BACKEND = "distributed_consistent_cache.contrib.django.Cache"
        OPTIONS = {{"prefix": "site:", "report_interval": 0.1, "staleness": 0.2, "timeout": 20}}
        settings.configure(
            INSTALLED_APPS=["distributed_consistent_cache.contrib.django"],
            CACHES={{
                "default": {{"BACKEND": BACKEND, "LOCATION": {server.url!r}, "OPTIONS": OPTIONS}},
                "private": {{"BACKEND": BACKEND}},
                "other": {{"BACKEND": "django.core.cache.backends.dummy.DummyCache"}},
            }},
        )
        django.setup()
        from django.core.cache import cache

        def run(*words):
            output = io.StringIO()
            try:
                call_command("dccache_report", *words, stdout=output)
            except CommandError as error:
                return str(error)
            return output.getvalue()

        for _ in range(4):
            cache.get_or_set("product:1", 1)
        while json.loads(run("--json"))["calls"] < 4:
            time.sleep(0.05)
        print(json.dumps([run(), run("private"), run("other"), run("none")]))
    """)
    text, private, other, missing = json.loads(output)
    assert 'Prefix "site:", 1 process' in text
    assert ":*:product:*" in text
    assert "private to each process" in private
    assert "does not use the backend" in other
    assert "Choose from: default, private, other" in missing


def visit(cache, paths):
    """Request these paths from an app whose pages are cacheable, except those under /private."""
    app = FastAPI()
    app.add_middleware(CacheMiddleware, cache=cache)

    @app.get("/{name}")
    async def page(name: str, response: Response):
        response.headers["Cache-Control"] = "no-store" if name == "private" else "max-age=300"

    async def main():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            for path in paths:
                assert (await client.get(path)).status_code == 200

    asyncio.run(main())
    cache.close()


def test_uncacheable_routes_are_not_counted_as_misses(server, connect, report):
    visit(connect(server.url), ["/menu", "/private"] * 40 + [f"/private?order={number}" for number in range(80)])
    found = report(server.url)
    assert [finding for finding in found["findings"] if finding["kind"] != "server_setting"] == []
    assert (found["hits"], found["misses"] <= 1) == (39, True)


def test_cacheable_pages_that_are_never_reused_are_reported(server, connect, report):
    visit(connect(server.url), [f"/menu?visitor={number}" for number in range(80)])
    assert "keys_not_reused" in [finding["kind"] for finding in report(server.url)["findings"]]


def test_django_counts_each_get_once_and_no_other_call(server, run_program):
    output = run_program(f"""
        import asyncio
        from django.conf import settings
        from distributed_consistent_cache.contrib.django import Cache

        settings.configure(SECRET_KEY="a secret")
        for location, options in [("", {{}}), ({server.url!r}, {{"timeout": 20}})]:
            backend = Cache(location, {{"OPTIONS": options}})
            for _ in range(2):
                backend.get("a")
                backend.get_many(["a"])
                backend.get_or_set("a", 1)
                backend.get_or_set("b", lambda: 1)
                asyncio.run(backend.aget_or_set("c", lambda: 1))
            for method in (backend.has_key, backend.incr, backend.touch, backend.ttl, backend.delete):
                method("a")
            backend.add("b", 2)

            stats = backend.cache.stats()
            print(stats.hits, stats.misses, stats.puts, stats.removes)
    """)
    assert output.splitlines() == ["5 5 4 1"] * 2
