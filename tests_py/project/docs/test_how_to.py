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
from support.paths import ROOT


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
    ("name", "section"),
    [
        ("installation", None),
        pytest.param("reference/commands", "Local servers", marks=outside.needs("server")),
        pytest.param("reference/commands", "Entries", marks=outside.needs("server")),
    ],
)
def test_the_documented_commands_succeed(name: str, section: str | None, tmp_path: Path) -> None:
    calls = commands(name, "dccache", section)
    assert calls
    # Every command runs before the comparison, so that `local stop` is reached.
    assert [dccache(call, {"TMPDIR": str(tmp_path)}) for call in calls] == [(0, "")] * len(calls)


@outside.needs("server")
def test_the_documented_report_command_succeeds(url: str) -> None:
    with Cache.from_url(url, prefix="shop:") as cache:
        cache.get_or_compute("total", lambda: 84, ttl=60)
    (call,) = commands("troubleshooting", "dccache")
    assert dccache([url if word.startswith("redis://") else word for word in call], {}) == (0, "")


@pytest.mark.parametrize("section", ["A running process", "Snapshots"])
def test_the_documented_commands_read_a_cache(section: str, tmp_path: Path) -> None:
    calls = commands("reference/commands", "dccache", section)
    assert calls

    with Cache.from_url("memory://") as cache:
        cache.set("user:1", "Ada")
        cache.save(tmp_path / "saved")
        actual = {"http://127.0.0.1:8000": cache.serve(port=0).url, "cache.snapshot": str(tmp_path / "saved")}

        for call in calls:
            assert dccache([actual.get(word, word) for word in call], {}) == (0, ""), call


def test_the_page_of_commands_names_every_command() -> None:
    command = [sys.executable, "-m", "distributed_consistent_cache", "--help"]
    usage = subprocess.check_output(command, text=True, timeout=100)

    documented = set(re.findall(r"dccache (\w+)", page("reference/commands")))
    assert documented == set(re.findall(r"^    (\w+)", usage, re.MULTILINE))


def test_the_tables_of_options_have_each_option_with_its_default() -> None:
    rows = re.findall(r"^\| `(\w+)`[ †]*\| (.*?) \|", page("reference/options"), re.MULTILINE)
    defaults = {name: re.findall(r"`(.*?)`", cell.replace('"', "'")) for name, cell in rows}
    signatures = [inspect.signature(call).parameters.values() for call in (Cache, Cache.connect, Cache.local)]
    options = [option for signature in signatures for option in signature if option.default is not option.empty]
    # `from_url` applies this one itself.
    assert defaults.pop("bypass") == ["False"]
    assert defaults.keys() == {option.name for option in options}
    assert [option for option in options if repr(option.default) not in defaults[option.name]] == []


def test_each_message_on_the_troubleshooting_page_is_in_the_source() -> None:
    texts = re.findall(r"^\| `(.+?)` \|", page("troubleshooting").partition("\n## Exceptions\n")[2], re.MULTILINE)
    files = [*ROOT.glob("src/**/*.rs"), *ROOT.glob("python/**/*.py")]
    source = "".join(file.read_text(encoding="utf-8") for file in files if "tests" not in file.relative_to(ROOT).parts)
    # Joins the lines of a long string, in Rust and in Python.
    source = re.sub(r'\\\n *|"\n *f?"', "", source)

    assert texts
    assert [text for text in texts if text not in source] == []


def test_the_snapshot_script_computes_only_in_its_first_run(tmp_path: Path) -> None:
    script = block("snapshots", "python").replace("12 * 7", "print('computed')")
    command = [sys.executable, "-c", script]

    outputs = [subprocess.check_output(command, cwd=tmp_path, text=True, timeout=100) for _ in range(2)]

    assert outputs == ["computed\n", ""]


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


CHECK_DJANGO = """
import django
from django.conf import settings
from django.core.management import call_command
settings.configure(SECRET_KEY="of tests", **{name: value for name, value in globals().items() if name.isupper()})
django.setup()
call_command("check", fail_level="WARNING")
from django.core.cache import caches
for cache in caches.all():
    cache.set("a", 1)
    assert cache.get("a") == 1
"""


@outside.needs("server")
@outside.needs("django_redis")
@pytest.mark.parametrize("name", ["migrate", "transactions"])
def test_the_django_settings_with_two_aliases_work(name: str, url: str) -> None:
    settings = page(name).rpartition("# settings.py\n")[2].partition("```")[0]
    assert settings.count("redis://localhost:6379") == 2
    run(settings.replace("redis://localhost:6379", url) + CHECK_DJANGO, {})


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
