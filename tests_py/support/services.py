"""Runs a web server or a worker for the length of a block, and sends it requests."""

import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@contextmanager
def runs(command: list[str], folder: Path) -> Iterator[Path]:
    """Until the end of the block, as an administrator ends it; where its output is."""
    output = folder / "output"
    with output.open("wb") as log:
        process = subprocess.Popen(
            command,
            cwd=folder,
            env=os.environ | {"C_FORCE_ROOT": "1"},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield output
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) in {0, -signal.SIGTERM}, output.read_text()
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def ask(port: int, path: str) -> dict[str, Any] | None:
    """A worker's response, or None while the port is not open."""
    try:
        with OPENER.open(f"http://127.0.0.1:{port}/{path}", timeout=30) as answer:
            found: dict[str, Any] = json.load(answer)
            return found
    except OSError:
        return None


def get(port: int, path: str) -> tuple[int | None, str]:
    """The status and the text of a response. The status is None while the port is not open."""
    try:
        with OPENER.open(f"http://127.0.0.1:{port}{path}", timeout=30) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return None, ""
