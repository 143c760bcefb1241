"""The files of deploy/ agree with each other, hold no secret, and pass their tools' checks."""

import json
import os
import re
import subprocess

import pytest
import yaml

from operations.deploy.hosts import ROLES, compose_service, from_compose, from_systemd, host_env
from operations.deploy.machines import DEPLOY, LOOPBACK, Program
from support import outside
from support.manual import page

MIB = 1 << 20


def run(*command, **variables):
    done = subprocess.run(
        command, cwd=DEPLOY, env=os.environ | variables, capture_output=True, text=True, timeout=100, check=False
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return done.stdout


def containers():
    *_, stateful_set = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    return {container["name"]: container for container in stateful_set["spec"]["template"]["spec"]["containers"]}


def test_every_memory_limit_leaves_the_server_half_for_fragmentation():
    (gigabytes,) = re.findall(r"^maxmemory (\d+)gb$", (DEPLOY / "valkey.conf").read_text(), re.MULTILINE)
    limits = [
        re.findall(r"MemoryMax=(\d+)M", (DEPLOY / "dccache-server.service").read_text())[0],
        compose_service("server")["mem_limit"].removesuffix("m"),
        containers()["server"]["resources"]["limits"]["memory"].removesuffix("Mi"),
    ]
    assert limits == [str(2 * int(gigabytes) * 1024)] * 3


def test_compose_and_kubernetes_pin_the_same_server():
    assert compose_service("server")["image"] == containers()["server"]["image"]
    assert re.fullmatch(r"valkey/valkey:\d+\.\d+\.\d+", compose_service("server")["image"])


def test_prometheus_scrapes_the_repair_service_of_each_host():
    variables = host_env("cache-1", "secret")
    hosts = re.findall(r"@([\w.-]+)", variables["DCCACHE_SERVERS"])
    job, _ = yaml.safe_load((DEPLOY / "prometheus.yml").read_text())["scrape_configs"]

    for words, _ in (from_systemd("repair", variables), from_compose("repair", variables)):
        port = words[words.index("--port") + 1]
        assert job["static_configs"] == [{"targets": [f"{host}:{port}" for host in hosts]}]


@pytest.mark.parametrize("password", ["", "CHANGE_ME"])
def test_server_does_not_start_with_the_placeholder_as_its_password(machines, password):
    words = ["sh", "/etc/dccache/start-server.sh", "--bind", LOOPBACK]
    process = machines.start("cache-1", "server", Program(words, {"CACHE_PASSWORD": password}))

    assert process.wait(60) == 1
    assert "no server was started" in (machines.folder / "cache-1-server.log").read_text()


def test_shell_reads_the_whole_list_of_urls():
    urls = run("sh", "-c", '. ./host.env && printf %s "$DCCACHE_SERVERS"')
    assert urls == host_env("any", "CHANGE_ME")["DCCACHE_SERVERS"]
    assert urls.endswith("cache-3.example?zone=c")


def test_pod_is_unready_until_dns_has_expired_and_names_no_namespace():
    assert containers()["repair"]["readinessProbe"]["initialDelaySeconds"] > 30
    assert ".dccache.svc" not in json.dumps(containers())


def test_page_stays_short():
    """The two rare procedures at its end do not count: a reader who sets up a fleet skips them."""
    usual, rare, _ = page("production").partition("## Add TLS, or change addresses")
    assert rare
    assert len(usual.split()) <= 700


@pytest.mark.slow
@outside.needs("systemd-analyze")
@pytest.mark.parametrize("role", ROLES)
def test_systemd_accepts_the_unit(role):
    # Without this flag, an unknown setting is only a warning.
    run("systemd-analyze", "verify", "--recursive-errors=no", "--man=no", f"./dccache-{role}.service")


@pytest.mark.slow
@outside.needs("docker-compose")
def test_compose_accepts_its_file(socket_folder):
    # `config` needs no Docker daemon, and is given none.
    isolated = {"DOCKER_CONFIG": str(socket_folder), "DOCKER_HOST": f"unix://{socket_folder}/none"}
    output = run(outside.DOCKER_COMPOSE, "--env-file", "host.env", "config", "--format", "json", **isolated)

    services = json.loads(output)["services"]
    assert int(services["server"]["mem_limit"]) == 2048 * MIB
    assert services["repair"]["command"][-1] == "valkey://cache-1.example"
    assert all((DEPLOY / volume["source"]).is_file() for volume in services["server"]["volumes"])


@pytest.mark.slow
@outside.needs("promtool")
def test_prometheus_accepts_its_configuration():
    assert "1 rule files found" in run("promtool", "check", "config", "prometheus.yml")
