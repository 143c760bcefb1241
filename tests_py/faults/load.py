"""The load generator: starts client processes, controls them, and collects their logs."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from faults.history import Call, Fault, History
from support.topologies import poll

# Clients run in folders of their own.
_IMPORT_PATH = os.pathsep.join([str(Path(__file__).parents[1]), *map(os.path.abspath, sys.path)])


class Load(contextlib.AbstractContextManager):
    """The clients of one run. They are killed at the end of the `with` block."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._temporary = tempfile.TemporaryDirectory(prefix="dcc-", ignore_cleanup_errors=True)
        self.folder = Path(self._temporary.name)
        self.history = History(self.folder)
        self.processes: dict[str, subprocess.Popen[str]] = {}

    def __exit__(self, *exception: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.communicate()
        self._temporary.cleanup()

    def add(self, name: str, workload: str, url: str | list[str], **settings: Any) -> None:
        """Starts a client in `folder / name`. It connects, and then waits for `start`.

        workload: `module:Class` in `faults.workloads`. settings: its arguments.
        """
        arguments = json.dumps({"name": name, "url": url, "seed": self._seed, **settings})
        self._spawn(name, [sys.executable, "-m", "faults.client", workload, arguments])

    def _spawn(self, name: str, command: list[str]) -> None:
        (self.folder / name).mkdir(exist_ok=True)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        environment = os.environ | {"PYTHONPATH": _IMPORT_PATH}
        with (self.folder / "output").open("a") as output:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.folder / name, env=environment, stderr=output, **pipes
            )

    @property
    def output(self) -> str:
        """The log messages and tracebacks of all clients."""
        return (self.folder / "output").read_text(encoding="utf-8")

    def ask(self, method: str, *names: str) -> list[Any]:
        """Calls a method of the workload in these clients, or in all, and returns the results."""
        processes = {name: self.processes[name] for name in names or self.processes}
        for process in processes.values():
            with contextlib.suppress(BrokenPipeError):
                os.write(process.stdin.fileno(), f"{method}\n".encode())
        replies = {name: process.stdout.readline() for name, process in processes.items()}
        for name, reply in replies.items():
            assert reply, f"the client {name} crashed or hung:\n{self.output[-10_000:]}"
        return [json.loads(reply) for reply in replies.values()]

    def start(self) -> None:
        """Starts the calls of all clients together."""
        self.ask("ping")
        self.ask("start")

    def stop(self, *names: str) -> None:
        """Closes the clients' caches and ends their processes."""
        self.ask("close", *names)
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()

    def restart(self, name: str) -> None:
        """Kills a client in the middle of its calls, and starts another in its place."""
        process = self.processes[name]
        process.kill()
        process.communicate()
        assert process.returncode == -signal.SIGKILL, f"the client {name} crashed:\n{self.output[-10_000:]}"
        # The kill may have cut its last line short.
        log = self.folder / f"{name}.log"
        os.truncate(log, log.read_bytes().rfind(b"\n") + 1)
        self._spawn(name, process.args)
        self.ask("start", name)

    def note(self, name: str) -> None:
        """Records a step of a fault, for the description of violations."""
        self.history.faults.append(Fault(name, time.monotonic(), time.monotonic()))

    def wait_for_calls(self, count: int, what: str, condition: Callable[[Call], bool] = lambda _: True) -> None:
        """Waits until each client has begun and ended `count` more calls that meet the condition."""
        since, seen, missing = time.monotonic(), len(self.history.calls), dict.fromkeys(self.processes, count)

        def has_enough() -> bool:
            nonlocal seen
            time.sleep(0.02)
            self.ask("ping")
            self.history.update()
            for call in self.history.calls[seen:]:
                if call.client in missing and since <= call.began < call.ended and condition(call):
                    missing[call.client] -= 1
            seen = len(self.history.calls)
            return max(missing.values()) <= 0

        poll(has_enough, what)
