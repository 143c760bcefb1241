"""In docs/reference/equivalents.md, a call of another cache and the one that takes its place do the same.

| `cache.pop("a")` | `cache.pop("a")[0]` |    each is run on its own cache: both return the same, and leave the same
| `@cached(..)`    | `@cache.memoize(..)` |    each is put on a function `square`, which then is called twice
"""

import ast
import asyncio
import contextlib
import importlib
import re
import subprocess
import sys
import threading
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.manual import block
from support.paths import DOCS

PAGE = DOCS / "reference/equivalents.md"
ROW = re.compile(r"^\| `(.+)` \| `(.+)` \|$", re.MULTILINE)


def pairs_of(title: str) -> list[tuple[str, str]]:
    table = PAGE.read_text(encoding="utf-8").partition(f"\n| {title} | here |\n")[2].partition("\n\n")[0].strip()
    pairs = ROW.findall(table)
    assert 0 < len(pairs) == table.count("\n")
    return pairs


def cachetools(_: Path) -> dict[str, Any]:
    module = importlib.import_module("cachetools")
    return {"cache": module.TTLCache(maxsize=10_000, ttl=600), "cached": module.cached, "Lock": threading.Lock}


def diskcache(folder: Path) -> dict[str, Any]:
    module = importlib.import_module("diskcache")
    return {"cache": module.Cache(str(folder)), "memoize_stampede": module.memoize_stampede}


def flask_caching(_: Path) -> dict[str, Any]:
    from flask import Flask

    return {
        "cache": importlib.import_module("flask_caching").Cache(Flask("shop"), config={"CACHE_TYPE": "SimpleCache"})
    }


class Side:
    """One of the two caches, and what its calls need."""

    def __init__(self, names: dict[str, Any]) -> None:
        self.names = names
        self.calls: list[int] = []

    def does(self, code: str) -> Any:
        """What a call returns; nothing for a statement."""
        if code.startswith("@"):

            def square(number: int) -> int:
                self.calls.append(number)
                return number * number

            # diskcache tells results apart by this name, however they were made.
            square.__qualname__ = code
            self.names["square"] = eval(code[1:], self.names)(square)
        elif isinstance(ast.parse(code).body[0], ast.Expr):
            return eval(code, self.names)
        else:
            exec(code, self.names)
        return None

    def state(self) -> object:
        """What is there under the keys of the tables, and whether a function still has its result."""
        get = self.names["cache"].get
        found = [get(key) for key in "ab"]
        if isinstance(self.names["cache"], Cache):
            found = [value for value, _ in found]
        squares = [self.names["square"](3), len(self.calls)] if "square" in self.names else None
        return found, squares


@pytest.fixture
def ours() -> Iterator[Side]:
    with Cache(nodes=1, default_ttl=600) as cache:
        yield Side({"cache": cache})


@pytest.mark.parametrize(
    ("title", "make"),
    [
        pytest.param("cachetools", cachetools, marks=outside.needs("cachetools")),
        pytest.param("diskcache", diskcache, marks=outside.needs("diskcache")),
        pytest.param("Flask-Caching", flask_caching, marks=outside.needs("flask_caching")),
    ],
)
def test_documented_call_pairs_are_equivalent(title: str, make: Any, ours: Side, tmp_path: Path) -> None:
    with warnings.catch_warnings(), contextlib.ExitStack() as stack:
        warnings.simplefilter("ignore", DeprecationWarning)
        names = make(tmp_path)
        if make is diskcache:
            # From Python 3.13, an unclosed SQLite connection warns in whichever test collects it.
            stack.enter_context(names["cache"])

        theirs = Side(names)
        for there, here in pairs_of(title):
            returned = theirs.does(there), ours.does(here)
            assert returned[0] == returned[1] or None in returned, (there, here)
            assert theirs.state() == ours.state(), (there, here)


@outside.needs("cashews")
def test_documented_async_calls_are_equivalent_to_cashews() -> None:
    async def run(cache: Any, get: Any, lines: tuple[str, ...]) -> list[object]:
        """After each line: its result, the value of "a", and how often a twice-called function has run."""
        calls, seen, cached = [], [], None

        async def square(number: int) -> int:
            calls.append(number)
            return number * number

        for line in lines:
            result = eval(line.removeprefix("@").removeprefix("await "), {"cache": cache})
            if line.startswith("@"):
                await cache.clear()
                cached = result(square)
            else:
                seen.append(await result)
            seen.append((await get("a"), cached and (await cached(3), await cached(3), len(calls))))
        await cache.close()
        return seen

    async def main() -> None:
        theirs, ours = importlib.import_module("cashews").Cache(), await AsyncCache.from_url("memory://")
        theirs.setup("mem://")
        there, here = zip(*pairs_of("cashews"), strict=True)
        assert await run(theirs, theirs.get, there) == await run(ours, ours.get_value, here)

    asyncio.run(main())


SITE = """
import django
from django.conf import settings
settings.configure(SECRET_KEY="secret", CACHES=CACHES)
django.setup()
from django.core.cache import cache
from django.core.management import call_command
call_command("check")
cache.set_many({"user:1": "Ada", "user:2": "Bob", "visits": 1}, 600)
with cache.lock("import", timeout=600):
    print(cache.lock("import").acquire(blocking=False), cache.set("visits", 5, nx=True), cache.incr("visits"))
print(sorted(cache.keys("user:*")), cache.delete_pattern("user:*"), list(cache.iter_keys("*")), cache.ttl("user:1"))
print(cache.ttl("visits") > 500, cache.persist("visits"), cache.persist("visits"), cache.ttl("visits"))
print(cache.expire("visits", 0), cache.get("visits"), cache.set("a", 1), cache.delete_many(["a", "b"]))
"""


@outside.needs("django_redis")
@outside.needs("server")
def test_a_django_redis_site_behaves_the_same_after_only_its_backend_changed() -> None:
    server = servers.Server()
    after = block("migrate", "python").replace(
        "redis://localhost:6379", f"{server.url}?socket_timeout={TIMEOUT_SECONDS}"
    )
    before = after.replace("distributed_consistent_cache.contrib.django.Cache", "django_redis.cache.RedisCache")
    assert before != after
    printed = [subprocess.check_output([sys.executable, "-c", text + SITE], timeout=100) for text in (before, after)]
    server.kill()
    assert printed[0] == printed[1]
