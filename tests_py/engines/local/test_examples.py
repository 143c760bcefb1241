"""The programs in `examples/local` run, and their workers share one cache."""

import os
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from support import outside
from support.helpers import wait_until
from support.paths import EXAMPLES
from support.servers import free_port
from support.services import ask, runs

pytestmark = [outside.needs("server"), pytest.mark.slow]


# SIGTERM has it begin anew, unless it is told to end. It has two workers, and both have answered by then: one that is
# told while it imports the program goes on without it.
PYTHON = shlex.quote(sys.executable)
UWSGI = (
    f"{shlex.quote(str(Path(sys.executable).with_name('uwsgi')))} --home {shlex.quote(sys.prefix)} "
    "--master --processes 2 --enable-threads --die-on-term --http-socket 127.0.0.1:{} "
    "--module gunicorn_app:application"
)


@pytest.fixture(autouse=True)
def _examples_on_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(EXAMPLES / "local"), prepend=os.pathsep)


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(
            f"{PYTHON} -m gunicorn --workers 3 --bind 127.0.0.1:{{}} gunicorn_app:application",
            marks=outside.needs("gunicorn"),
        ),
        pytest.param(
            f"{PYTHON} -m gunicorn --preload --workers 3 --bind 127.0.0.1:{{}} gunicorn_app:application",
            marks=outside.needs("gunicorn"),
        ),
        pytest.param(
            f"{PYTHON} -m uvicorn --workers 3 --port {{}} uvicorn_app:application",
            marks=outside.needs("uvicorn"),
        ),
        pytest.param(UWSGI, marks=outside.needs("uwsgi"), id="uwsgi"),
        pytest.param(f"{UWSGI} --lazy-apps", marks=outside.needs("uwsgi"), id="uwsgi --lazy-apps"),
    ],
)
def test_example_workers_share_computed_values(command: str, tmp_path: Path) -> None:
    port = free_port()
    with runs(shlex.split(command.format(port)), tmp_path) as output:
        wait_until(lambda: ask(port, "ada") is not None, seconds=60)
        answers: list[dict[str, Any]] = []

        def have_answered() -> bool:
            answers.append(ask(port, "ada") or {})
            return len({answer["answered_by"] for answer in answers}) > 1

        wait_until(have_answered, seconds=60)
        assert len({answer["report"]["made_by"] for answer in answers}) == 1, output.read_text()

        with ThreadPoolExecutor(12) as pool:
            concurrent_misses = list(pool.map(lambda _: ask(port, "grace") or {}, range(12)))
        assert len({answer["report"]["made_by"] for answer in concurrent_misses}) == 1, output.read_text()


@outside.needs("celery")
def test_celery_tasks_share_computed_values(tmp_path: Path) -> None:
    with runs(
        [sys.executable, "-m", "celery", "-A", "celery_tasks", "worker", "--concurrency", "2"], tmp_path
    ) as output:
        asked = subprocess.run(
            [sys.executable, "-W", "ignore", EXAMPLES / "local/celery_tasks.py"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert asked.returncode == 0, asked.stderr + output.read_text()
    assert asked.stdout.splitlines()[9].startswith("square:9 {'is': 81, 'made_by': ")
