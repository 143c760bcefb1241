"""The configuration and commands in docs/servers.md and docs/reference/commands.md work on real servers."""

import re
import shutil
from pathlib import Path

import pytest

from support import outside, servers
from support.connecting import Connect
from support.manual import block, commands, dccache, page
from support.tls import certificates


@outside.needs("server")
def test_the_documented_configuration_needs_no_advice_and_admits_only_its_user(
    tmp_path: Path, connect: Connect
) -> None:
    configuration = tmp_path / "valkey.conf"
    configuration.write_text(block("servers", "text").replace("port 6379", "port 0"), encoding="utf-8")
    server = servers.Server("--include", str(configuration))
    with connect(server.url.replace("unix://", "unix://app:change-me@"), prefix="shop:") as cache:
        assert cache.put("key", 1, 1)
        assert cache.get("key") == (1, 1)
        assert list(cache) == ["key"]
        assert cache.remove("key", 2)
        assert cache.sync().converged
        (status,) = cache.servers()
        assert (status.bytes_max, status.policy, status.advice) == (4 << 30, "allkeys-lru", [])
    with pytest.raises(RuntimeError, match="NOAUTH"):
        server.ask("GET", "shop:key")
    server.kill()


@outside.needs("server")
def test_many_concurrent_iterations_each_list_every_key(connect: Connect) -> None:
    with connect(servers.three()[0].url, prefix="iterations:") as cache:
        keys = {f"key {number}" for number in range(9000)}
        cache.put_many(dict.fromkeys(keys, 1))
        iterations = [iter(cache) for _ in range(12)]
        begun = [{next(iteration)} for iteration in iterations]
        assert all(first | set(rest) == keys for first, rest in zip(begun, iterations, strict=True))


@outside.needs("server")
@pytest.mark.skipif(shutil.which("openssl") is None, reason=f"{outside.LEFT_OUT} openssl is not installed")
def test_documented_tls_configuration_works(tmp_path: Path, connect: Connect) -> None:
    certificates(tmp_path)
    (options,) = commands("servers", "valkey-server")
    port = servers.free_port()
    here = [word.replace("/etc/", f"{tmp_path}/").replace("6380", str(port)) for word in options]
    server = servers.Server(*here)
    (query,) = re.findall(r"valkeys://app\S+(\?cacert=\S+)`", page("servers"))
    url = f"valkeys://localhost:{port}{query.replace('/etc/', f'{tmp_path}/')}"
    with connect(url, unsigned=True) as cache:
        assert cache.put("key", 1, 1)
        assert cache.get("key") == (1, 1)
    server.kill()


@pytest.mark.slow
@outside.needs("server")
def test_the_documented_fleet_commands_succeed(connect: Connect) -> None:
    started = [servers.Server() for _ in range(3)]
    where = {"DCCACHE_SERVERS": f"{started[0].url},{started[1].url}", "DCCACHE_PREFIX": "shop:"}
    calls = commands("reference/commands", "dccache", section="Servers")
    assert [call[1] for call in calls] == ["status", "check", "repair", "add", "remove"]
    with connect([server.url for server in started[:2]], prefix="shop:") as cache:
        cache.put("key", 1)
        for call in calls:
            assert dccache([started[2].url if "://" in word else word for word in call], where) == (0, ""), call
    for server in started:
        server.kill()
