"""Examples that need more than `exec`: a pytest file, shell commands, Django settings and a FastAPI app."""

import inspect
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.manual import block, commands, dccache, page


@pytest.fixture
def url() -> Iterator[str]:
    server = servers.Server()
    yield f"{server.url}?socket_timeout={TIMEOUT_SECONDS}"
    server.kill()


def run(source: str, environment: dict[str, str]) -> None:
    command = [sys.executable, "-c", source]
    done = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr


def test_the_example_pytest_file_passes(tmp_path: Path) -> None:
    (tmp_path / "test_rates.py").write_text(block("unit-tests", "python"), encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", str(tmp_path)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, "2 passed" in done.stdout) == (0, True), done.stdout


@pytest.mark.parametrize(
    "name", [pytest.param("deployment", marks=outside.needs("server")), pytest.param("testing", marks=pytest.mark.slow)]
)
def test_the_documented_commands_succeed(name: str, tmp_path: Path) -> None:
    calls = commands(name, "dccache")
    assert calls
    # Every command runs before the comparison, so that `local stop` is reached.
    assert [dccache(call, {"TMPDIR": str(tmp_path)}) for call in calls] == [(0, "")] * len(calls)


@outside.needs("server")
def test_the_documented_report_command_succeeds(url: str) -> None:
    with Cache.from_url(url, prefix="shop:") as cache:
        cache.get_or_compute("total", lambda: 84, ttl=60)
    (call,) = commands("report", "dccache")
    assert dccache([url if word.startswith("redis://") else word for word in call], {}) == (0, "")


def test_the_table_of_options_has_each_option_with_its_default_and_django_name() -> None:
    rows = re.findall(r"^\| `(\w+)`[ †]*\| (.*?) \| `(\w+)`", page("options"), re.MULTILINE)
    defaults = {name: re.findall(r"`(.*?)`", cell.replace('"', "'")) for name, cell, _ in rows}
    signatures = [inspect.signature(call).parameters.values() for call in (Cache, Cache.connect, Cache.local)]
    options = [option for signature in signatures for option in signature if option.default is not option.empty]
    assert defaults.keys() == {option.name for option in options}
    assert [option for option in options if repr(option.default) not in defaults[option.name]] == []
    assert [django for name, _, django in rows if django != name.upper()] == []


USE_DJANGO = """
from django.conf import settings
settings.configure(SECRET_KEY="of tests", CACHES=CACHES)
from django.core.cache import cache
cache.set("a", 1)
assert (cache.incr("a"), cache.get("a"), cache.delete("a"), cache.get("a")) == (2, 2, True, None)
assert not cache.failures
"""


@outside.needs("server")
@pytest.mark.parametrize("name", ["django", "migrate"])
def test_the_django_settings_work(name: str, url: str) -> None:
    settings = block(name, "python")
    assert '"LOCATION": "redis://localhost:6379"' in settings
    run(settings.replace("redis://localhost:6379", url) + USE_DJANGO, {})


USE_FASTAPI = """
from fastapi.testclient import TestClient
with TestClient(app) as client:
    assert client.get("/products/7").json() == {"price": 12}
    prices[7] = 13
    assert client.get("/products/7").json() == {"price": 12}
    assert client.put("/products/7?new_price=14").is_success
    assert client.get("/products/7").json() == {"price": 14}
"""


@outside.needs("server")
def test_the_fastapi_app_caches_and_invalidates(url: str) -> None:
    run(block("fastapi", "python") + USE_FASTAPI, {"REDIS_URL": url, "CACHE_KEY": "a secret of 16 to 64 bytes"})


def test_the_fastapi_app_works_in_process() -> None:
    run(block("fastapi", "python") + USE_FASTAPI, {"REDIS_URL": "memory://", "CACHE_KEY": "a secret of 16 to 64 bytes"})


USE_FASTAPI_WITHOUT_A_SERVER = """
from fastapi.testclient import TestClient
with TestClient(app) as client:
    assert client.get("/products/7").json() == {"price": 12}
    assert client.put("/products/7?new_price=14").is_success
    assert client.get("/products/7").json() == {"price": 14}
"""


def test_the_fastapi_app_starts_and_serves_while_its_server_is_down() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        settings = {"REDIS_URL": f"redis://127.0.0.1:{unused.getsockname()[1]}", "CACHE_KEY": "a secret of 16 bytes"}
        run(block("fastapi", "python") + USE_FASTAPI_WITHOUT_A_SERVER, settings)
