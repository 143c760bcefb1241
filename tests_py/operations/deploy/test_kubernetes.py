"""The API server accepts the manifests of deploy/, and the StatefulSet controller rolls real servers without loss."""

import contextlib
import json

import pytest

from operations.deploy.kubernetes import NAMESPACE, ControlPlane, Nodes, wait_for
from support import outside
from support.in_process import dccache
from support.manual import commands

pytestmark = [pytest.mark.slow, outside.needs("kubernetes")]

STATEFUL_SET = "/apis/apps/v1/namespaces/dccache/statefulsets/cache"
BUDGET = "/apis/policy/v1/namespaces/dccache/poddisruptionbudgets/cache"


@pytest.fixture
def plane(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield ControlPlane(tmp_path_factory.mktemp("kubernetes"), stack)


@pytest.fixture
def nodes(plane, machines):
    apply, create_secret = commands("production", "kubectl", "Start")
    plane.kubectl(*apply, "--validate=strict", "--warnings-as-errors")
    plane.kubectl(*(word.replace("$(openssl rand -hex 24)", machines.password) for word in create_secret))

    with contextlib.closing(Nodes(plane, machines)) as started:
        yield started


def wait_until_settled(plane, pods=3):
    def is_settled():
        found = plane.get(STATEFUL_SET)
        status = found["status"]
        counts = {status.get(name) for name in ("replicas", "updatedReplicas", "availableReplicas")}
        return status.get("observedGeneration") == found["metadata"]["generation"] and counts == {pods}

    wait_for(is_settled)


def roll(plane, nodes):
    before = set(nodes.running.values())
    plane.kubectl("--namespace=dccache", "rollout", "restart", "statefulset/cache")
    wait_until_settled(plane)
    assert before.isdisjoint(nodes.running.values())


def evict(plane, pod):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    return plane.request("POST", f"{NAMESPACE}/pods/{pod}/eviction", eviction)[0]


def test_controller_starts_rolls_drains_and_scales_the_fleet_without_loss(plane, nodes, machines):
    login = f"valkey://app:{machines.password}@"
    urls = ",".join(f"{machines.url(f'cache-{number}')}?zone={zone}" for number, zone in enumerate("abc"))
    urls = urls.replace("valkey://", login)

    def fleet(*arguments):
        done = dccache("fleet", *arguments, "--json", DCCACHE_SERVERS=urls, DCCACHE_PREFIX="shop:")
        assert done.returncode == 0, done.stdout
        return json.loads(done.stdout)

    # A new fleet has no client.
    wait_until_settled(plane)
    machines.fill(urls)

    for application in (contextlib.nullcontext(), machines.application(urls)):
        fleet("ready", "--wait", "120")
        with application:
            roll(plane, nodes)
        assert machines.count_lost(urls) == 0

    # While one pod is away, draining a node cannot evict another.
    nodes.unschedulable = {"cache-0"}
    wait_for(lambda: evict(plane, "cache-0") == 201)
    wait_for(lambda: "cache-0" not in nodes.running and plane.get(BUDGET)["status"]["currentHealthy"] == 2)
    assert evict(plane, "cache-1") == 429
    nodes.unschedulable = set()
    wait_until_settled(plane)

    plane.kubectl("--namespace=dccache", "scale", "statefulset/cache", "--replicas=4")
    wait_for(lambda: "not a member" in machines.get("cache-3", "/readyz")[1])
    servers = fleet("add", f"{machines.url('cache-3')}?zone=d")["servers"]
    wait_until_settled(plane, pods=4)

    (last,) = (server["id"] for server in servers if server["address"] == machines.url("cache-3"))
    fleet("remove", str(last))
    plane.kubectl("--namespace=dccache", "scale", "statefulset/cache", "--replicas=3")
    wait_until_settled(plane)
    assert machines.count_lost(urls) == 0
