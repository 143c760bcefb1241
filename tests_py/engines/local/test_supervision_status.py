"""`dccache local status` is healthy only while a crashed server would be restarted and resynced."""

import pytest

from distributed_consistent_cache._cli import local
from support import outside
from support.helpers import wait_until
from support.in_process import dccache

from .processes import (
    copy_package,
    kill_supervisor_and_watchdog,
    log_text,
    paused,
    pid_of,
    run_worker,
    start_and_fill,
    status,
    wait_until_healthy,
)

pytestmark = [outside.needs("server"), outside.needs("/proc")]


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_status_is_unhealthy_without_a_supervisor_until_its_advice_is_followed(nodes):
    start_and_fill(nodes)
    kill_supervisor_and_watchdog()

    done = dccache("local", "status", "shop")
    assert done.returncode == 3
    assert "no supervisor runs" in done.stdout
    assert status()[1]["well"] is False

    assert dccache("local", "start", "shop").returncode == 0
    wait_until_healthy()


@pytest.mark.slow
@pytest.mark.parametrize("process", ["supervisor", "watchdog"])
def test_status_is_unhealthy_while_a_process_is_suspended(process, monkeypatch):
    start_and_fill(2)
    wait_until_healthy()
    monkeypatch.setattr(local, "SECONDS_TO_ANSWER", 0.5)

    with paused(pid_of(f"{process}.py")):
        assert status()[0] == 3
        wait_until(lambda: f"the {process} does not answer" in status()[1]["supervision_failure"])

    wait_until_healthy()


@pytest.mark.slow
def test_status_says_why_the_repair_does_not_run(tmp_path):
    (copy_package(tmp_path) / "_local" / "repair.py").unlink()
    code = "from distributed_consistent_cache.__main__ import main; print(main(['local', 'status', 'shop', '--json']))"

    found, exit_code = run_worker(code, url="local://shop?nodes=2", PYTHONPATH=tmp_path).splitlines()

    assert exit_code == "3"
    assert all("the repair failed to start: No module named" in text for text in (found, log_text()))
