"""The program in `examples/fastapi` runs, and its workers share pages and what these are made of; what is memoized is a
dependency."""

import asyncio
import sys
from pathlib import Path
from typing import Annotated, Any

import httpx
import pytest
from fastapi import Depends, FastAPI

from distributed_consistent_cache import Cache
from frameworks.http_caching.web import at_once
from support import outside
from support.helpers import wait_until
from support.paths import EXAMPLES
from support.servers import free_port
from support.services import ask, runs

EXAMPLE = EXAMPLES / "fastapi"


@pytest.mark.slow
@outside.needs("server")
def test_workers_share_a_result_until_it_is_invalidated(tmp_path: Path) -> None:
    port = free_port()
    command = f"-m uvicorn --workers 4 --port {port} app:app"
    with runs([sys.executable, *command.split(), "--app-dir", str(EXAMPLE)], tmp_path) as output:
        wait_until(lambda: ask(port, "products/7") is not None, seconds=60)
        pages: list[dict[str, Any]] = []

        def workers() -> int:
            # Each is another page, of the same product.
            pages.append(ask(port, f"products/7?visit={len(pages)}") or {})
            return len({page["answered_by"] for page in pages})

        wait_until(lambda: workers() > 1, seconds=60)
        assert len({page["product"]["made_by"] for page in pages}) == 1, output.read_text()
        assert [ask(port, f"products/7?visit={visit}") for visit in range(len(pages))] == pages

        with httpx.Client(base_url=f"http://127.0.0.1:{port}") as client:
            assert len({answer.json()["answered_by"] for answer in at_once(client, 40, "/products/7?visit=many")}) == 1

        httpx.put(f"http://127.0.0.1:{port}/products/7?price=12", trust_env=False).raise_for_status()

        def prices() -> set[int]:
            return {(ask(port, f"products/7?visit={visit}") or {})["product"]["price"] for visit in range(len(pages))}

        # A worker receives the invalidation within milliseconds.
        wait_until(lambda: prices() == {12})


def test_a_memoized_coroutine_function_is_a_dependency_like_any_other() -> None:
    cache, app, calls = Cache(nodes=1), FastAPI(), []

    @cache.memoize(ttl=60, tags=lambda number: [f"product:{number}"])
    async def product(number: int) -> int:
        calls.append(number)
        return number * 10

    @app.get("/{number}")
    async def page(found: Annotated[int, Depends(product)]) -> int:
        return found

    async def ask(path: str) -> tuple[int, Any]:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
            answer = await client.get(path)
            return answer.status_code, answer.json()

    assert [asyncio.run(ask("/7")) for _ in range(2)] == [(200, 70)] * 2
    assert asyncio.run(ask("/seven"))[0] == 422
    assert calls == [7]
    cache.clear_tag("product:7")
    asyncio.run(ask("/7"))
    assert calls == [7, 7]
    # FastAPI keeps its dependencies.
    cache.close()
