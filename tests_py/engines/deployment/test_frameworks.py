"""Each framework backend stores and finds a value, given only the URL of a Cluster or of Sentinels.

Each runs in a process of its own, because a backend keeps its cache open until the process ends.
"""

import textwrap

import pytest

pytestmark = pytest.mark.slow

PROGRAMS = {
    "django": """
        import asyncio
        from django.conf import settings
        backend = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": URL, "OPTIONS": OPTIONS}
        settings.configure(SECRET_KEY="secret", CACHES={"default": backend})
        from django.core.cache import cache
        assert cache.set_many(ENTRIES) == []
        assert cache.get_many(ENTRIES) == asyncio.run(cache.aget_many(ENTRIES)) == ENTRIES
        assert cache.incr("key-1", 5) == 6
    """,
    "flask": """
        from flask import Flask
        from flask_caching import Cache
        app = Flask("shop")
        app.secret_key = "secret"
        backend = "distributed_consistent_cache.contrib.flask.cache"
        cache = Cache(app, config={"CACHE_TYPE": backend, "CACHE_ARGS": [URL], "CACHE_OPTIONS": OPTIONS})
        cache.set_many(ENTRIES)
        assert cache.get_dict(*ENTRIES) == ENTRIES
    """,
    "cachelib": """
        from distributed_consistent_cache.contrib.cachelib import Cache
        cache = Cache(URL, decode="plain", **OPTIONS)
        cache.set_many(ENTRIES)
        assert cache.get_dict(*ENTRIES) == ENTRIES
    """,
    "dogpile": """
        from dogpile.cache import make_region
        arguments = {"location": URL, "decode": "plain", **OPTIONS}
        region = make_region().configure("distributed_consistent_cache", arguments=arguments)
        assert [region.get_or_create("key", lambda: value) for value in (1, 2)] == [1, 1]
    """,
    "celery": """
        from celery import Celery
        url, _, password = URL.partition("?sentinel_password=")
        app = Celery("shop", broker="memory://", backend=f"dccache+{url}")
        app.conf.result_backend_transport_options = {"sentinel_kwargs": {"password": password}}
        app.conf.cache_backend_options = OPTIONS
        app.backend.store_result("task", 42, "SUCCESS")
        assert app.backend.get_task_meta("task", cache=False)["result"] == 42
        # Chords are counted on the server, also when the URL lists several Sentinels.
        assert app.backend.implements_incr
    """,
    "requests_cache": """
        from requests_cache import CachedResponse
        from distributed_consistent_cache.contrib.requests_cache import Cache
        cache = Cache(URL, decode="plain", **OPTIONS)
        cache.responses["key"] = CachedResponse(status_code=200, content=b"page")
        assert (cache.get_response("key").content, list(cache.responses)) == (b"page", ["key"])
    """,
    "starlette": """
        import asyncio, itertools, httpx
        from starlette.responses import PlainTextResponse
        from distributed_consistent_cache import Cache
        from distributed_consistent_cache.contrib.starlette import CacheMiddleware
        counter = itertools.count()

        async def app(*request):
            await PlainTextResponse(str(next(counter)), headers={"Cache-Control": "max-age=600"})(*request)

        async def main():
            transport = httpx.ASGITransport(CacheMiddleware(app, Cache.connect(URL, decode="plain", **OPTIONS)))
            async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
                assert [(await client.get("/")).text for _ in range(2)] == ["0", "0"]

        asyncio.run(main())
    """,
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_backend_stores_on_the_deployment(topology, options, connect, run_program, program):
    settings = {"prefix": options["prefix"], "timeout": options["timeout"], "near": None}
    entries = {f"key-{number}": number for number in range(20)}
    run_program(f"URL, OPTIONS, ENTRIES = {topology.url!r}, {settings}, {entries}\n{textwrap.dedent(program)}")
    assert len(connect(topology.url)) > 0
