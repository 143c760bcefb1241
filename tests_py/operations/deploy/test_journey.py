"""A site's first year: from one Redis to three hosts, restarts, new secrets, a new host, a dead zone."""

import faulthandler
import json
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from operations.deploy.hosts import ROLES
from operations.deploy.operator import THREE, Operator
from support.helpers import wait_until
from support.manual import commands

pytestmark = pytest.mark.slow


class Site:
    """Two workers of `shop.py`."""

    def __init__(self, folder):
        self._folder = folder
        self.workers = {}
        self.secrets = ["the first secret"]

    def deploy(self, urls):
        """Replace the workers one at a time. No call of theirs may have failed."""
        for name in ("ada", "grace"):
            if old := self.workers.get(name):
                last = json.loads(old.communicate(timeout=120)[0])
                assert (last["failed"], last["wrong"], last["lost"]) == ([], [], 0)

            command = [sys.executable, "-P", Path(__file__).with_name("shop.py"), urls, self._folder / name]
            command += self.secrets
            self.workers[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self.check()

    def check(self, *, may_fail=False):
        reports = []
        for worker in self.workers.values():
            print(file=worker.stdin, flush=True)
            report = json.loads(worker.stdout.readline())
            assert (report["wrong"], report["lost"]) == ([], 0)
            assert may_fail or report["failed"] == []
            reports.append(report)
        print(reports)
        return reports


@pytest.fixture
def site(machines):
    started = Site(machines.folder)
    yield started
    for worker in started.workers.values():
        with worker:
            worker.kill()


def rotate_password(operator, site):
    machines = operator.machines
    operator.second_password = secrets.token_hex(24)
    operator.restart_one_by_one(ROLES)

    machines.password, operator.second_password = operator.second_password, machines.password
    operator.restart_one_by_one(ROLES)
    site.deploy(operator.urls)

    operator.second_password = ""
    operator.restart_one_by_one(ROLES)


def rotate_signing_key(operator, site):
    (old,) = site.secrets
    new = "the second secret"
    for site.secrets in [old, new], [new, old], [new]:
        site.deploy(operator.urls)
        site.check()


def test_site_loses_no_key_and_planned_work_fails_no_call(machines, site):
    # Twelve restarts and the rebalances can outlast pytest's limit for one test.
    faulthandler.dump_traceback_later(1200, file=sys.__stderr__, exit=True)
    operator = Operator(machines)
    operator.start("old", roles=["server"])
    operator.start(*THREE)
    operator.follow("Start")
    old = machines.localize(f"valkey://app:{machines.password}@old.example")
    site.deploy(old)

    operator.follow("Move from one Redis", urls=old)
    site.deploy(operator.urls)
    operator.run(["fleet", "remove", "--all", operator.members()[machines.url("old")]])
    machines.kill("old")
    assert all(report["local"] >= 0.98 for report in site.check())

    operator.restart_one_by_one()
    site.check()

    with_old_password = operator.urls
    rotate_password(operator, site)
    site.check()
    assert "password" in operator.run(["fleet", "ready", "--all"], with_old_password, code=3)

    rotate_signing_key(operator, site)

    machines.kill("cache-3")
    operator.start("cache-4")
    add, (*remove, _) = commands("production", "dccache", "Replace a dead host")
    wait_until(lambda: "not a member" in machines.get("cache-4", "/readyz")[1])
    operator.run(add, code=3)
    operator.run([*remove, operator.members()[machines.url("cache-3")]])
    operator.wait_until_ready("cache-1", "cache-2", "cache-4")

    machines.kill("cache-1")
    operator.run(["fleet", "status", "--all"], code=3)
    site.check(may_fail=True)
