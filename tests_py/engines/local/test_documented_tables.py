"""The manual's tables of methods and of quorums agree with the deployments."""

import functools
import json
import re

import pytest

from distributed_consistent_cache import CacheError, QuorumError
from support.connecting import open_url
from support.paths import DOCS

# In the order of the table's columns.
DEPLOYMENTS = ["in-process", "local", "fleet", "one server"]
REFUSAL = re.compile(r"only nodes in this process|needs a cache on servers|has not started its servers|need a fleet")

ARGUMENTS = {
    "owners": ["key"],
    "explain": ["key"],
    "node": [0],
    "Node.get": ["key"],
    "Node.put": ["key", 1],
    "Node.remove": ["key"],
    "fail_node": [0],
    "recover_node": [0],
    "cut": [[0], [1]],
    "remove_server": [1],
    "remove_node": [2],
}


def table_rows(page, heading):
    section = (DOCS / page).read_text(encoding="utf-8").partition(f"## {heading}\n")[2].partition("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|")][2:]
    assert rows
    return rows


def documented_methods():
    rows = table_rows("reference/cache-nodes.md", "Methods by deployment")
    return {name: cells for names, *cells in rows for name in re.findall(r"`(.+?)`", names)}


def is_supported(cache, name, arguments):
    subject = cache.node(0) if name.startswith("Node.") else cache
    try:
        member = getattr(subject, name.removeprefix("Node."))
        if callable(member):
            member(*arguments)
    except CacheError as error:
        if not REFUSAL.search(str(error)):
            raise
        return False
    return True


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_table_says_which_methods_a_deployment_has(deployment, start_server):
    url = {"in-process": "memory://?nodes=3", "local": "local://shop?nodes=3"}.get(deployment)
    url = url or ",".join(start_server().url for _ in range(3 if deployment == "fleet" else 1))

    arguments = ARGUMENTS | {"add_server": ["unix://"]}
    if deployment in {"local", "fleet"}:
        arguments |= {"add_server": [start_server().url], "add_node": [start_server().url]}

    with open_url(url, unsigned=True) as cache:
        for name, cells in documented_methods().items():
            if deployment == "local" and name in {"remove_server", "remove_node"}:
                # It removes only a server that was added.
                (added,) = arguments[name.replace("remove", "add")]
                arguments[name] = [server.id for server in cache.servers() if server.address == added]

            cell = cells[DEPLOYMENTS.index(deployment)]
            if not cell.startswith("[see"):
                assert cell == ("yes" if is_supported(cache, name, arguments.get(name, [])) else "no"), name


def test_table_lists_every_method_about_nodes():
    source = (DOCS.parent / "src/py/cache/topology.rs").read_text(encoding="utf-8")
    methods = set(re.findall(r"fn ([a-z]\w+)", source.partition("#[pymethods]")[2]))

    assert methods - documented_methods().keys() == {"replicas"}


@pytest.mark.parametrize("location", ["memory://", "local://shop"])
def test_table_says_when_a_quorum_is_met(location):
    def outcome(call):
        try:
            call()
        except QuorumError:
            return "`QuorumError`"
        return "succeeds"

    with open_url(f"{location}?nodes=3&replicas=3") as cache:
        cache.put("read", 1)

        for failed in range(3):
            for name, *cells in table_rows("nodes.md", "Quorums"):
                quorum = json.loads(name.strip("`"))
                assert outcome(functools.partial(cache.put, "written", 1, write_quorum=quorum)) == cells[failed], name
                assert outcome(functools.partial(cache.get, "read", read_quorum=quorum)) == cells[failed], name

            if failed < 2:
                cache.fail_node(failed)
