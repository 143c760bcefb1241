r"""The process beside the server of a `Cache.local`: it starts it, starts it again when it dies, and ends it.

  first user  --starts-->  keeper  --starts-->  server        nobody has used it for 10 s: both end
                              \                   /
  `users`: held by all        `keeper`: held by both

It is a process, because the server is to outlive whoever began with it. Who is there is told by locks of files, because
the system gives them back however a process ends. This file is run by itself, with nothing but the standard library.

Promise: a folder has one server at most. On Linux a keeper that is killed takes its server with it.
"""

import contextlib
import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

# What is in the folder of a server.
USERS: Final = "users"
KEEPER: Final = "keeper"
SETTINGS: Final = "settings"
SOCKET: Final = "socket"
LOG: Final = "log"

BYTES_MAX: Final = 256 << 20
LOG_BYTES_MAX: Final = 1 << 20

# So long a server waits for its next user: a program that is restarted finds its entries.
SECONDS_ALONE: Final = 10.0
SECONDS_BETWEEN_LOOKS: Final = 1.0
SECONDS_TO_START: Final = 30.0
# A server that dies again and again is not started more often.
SECONDS_BETWEEN_STARTS: Final = 1.0
# Temporary folders are cleaned of what nobody has touched for days.
SECONDS_BETWEEN_TOUCHES: Final = 3600.0


def ask(where: Path, command: str, *, seconds: float = 1.0) -> str | None:
    """What the server at this socket answers; None if it does not. No word of the command has a space in it."""
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as line:
        line.settimeout(seconds)
        line.connect(str(where))
        line.sendall(f"{command}\r\n".encode())
        with line.makefile("rb") as answer:
            first = answer.readline().decode(errors="replace")
            return answer.read(int(first[1:])).decode(errors="replace") if first.startswith("$") else first.strip()
    return None


def answers(where: Path) -> bool:
    """Whether a server listens there, and is ready."""
    return ask(where, "PING") == "+PONG"


def take(file: int, how: int) -> bool:
    """Takes a lock if it is free."""
    try:
        fcntl.flock(file, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def open_lock(path: Path) -> int:
    """The file of a lock. A program that is started does not inherit it, a forked child does."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def settings(folder: Path) -> dict[str, Any]:
    """What its users want of the server: `name`, `bytes_max`, and whether it `stays` without any."""
    with contextlib.suppress(OSError, ValueError):
        found = json.loads((folder / SETTINGS).read_text(encoding="utf-8"))
        if isinstance(found, dict):
            return found
    return {}


class Keeper:
    """Keeps the server of a folder, as long as it holds the lock `keeper`."""

    def __init__(self, folder: Path, program: str, lock: int) -> None:
        """Nothing is started yet."""
        self.folder, self.program, self.lock = folder, program, lock
        self.socket = folder / SOCKET
        self.users = open_lock(folder / USERS)
        self.last_came = 0
        self.last_used = self.last_touched = time.monotonic()

    def run(self) -> int:
        """Keeps it until nobody uses it; 1 if it does not work."""
        while True:
            began = time.monotonic()
            server, its_end = self._start()
            try:
                has_worked = self._watch(server, its_end)
            finally:
                # It has nothing to save.
                server.kill()
                server.wait()
                os.close(its_end)
            if not has_worked:
                return 1
            if not self._is_used():
                return 0
            time.sleep(max(0.0, began + SECONDS_BETWEEN_STARTS - time.monotonic()))

    def _start(self) -> tuple["subprocess.Popen[bytes]", int]:
        """A server, and a file that can be read when it has ended."""
        wanted = settings(self.folder).get("bytes_max", BYTES_MAX)
        where = ["--port", "0", "--unixsocket", str(self.socket), "--unixsocketperm", "700", "--dir", str(self.folder)]
        memory = ["--maxmemory", str(wanted), "--maxmemory-policy", "allkeys-lru", "--save", "", "--appendonly", "no"]
        its_end, of_server = os.pipe()
        log_file = self.folder / LOG
        is_long = log_file.exists() and log_file.stat().st_size > LOG_BYTES_MAX
        with log_file.open("wb" if is_long else "ab") as log:
            server = subprocess.Popen(
                [self.program, *where, *memory, "--daemonize", "no"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(self.lock, of_server),
                preexec_fn=_dies_with_parent(),  # noqa: PLW1509 - this process has one thread
            )
        os.close(of_server)
        return server, its_end

    def _watch(self, server: "subprocess.Popen[bytes]", its_end: int) -> bool:
        """Returns when it has ended, or is to end: whether it ever answered."""
        began = time.monotonic()
        while not answers(self.socket):
            if server.poll() is not None or time.monotonic() - began > SECONDS_TO_START:
                return False
            time.sleep(0.005)
        file = identity(self.socket)
        while not select.select([its_end], [], [], SECONDS_BETWEEN_LOOKS)[0]:
            # Without the file of its socket nobody finds it.
            if identity(self.socket) != file or not self._is_wanted():
                break
            if time.monotonic() - self.last_touched > SECONDS_BETWEEN_TOUCHES:
                self.last_touched = time.monotonic()
                # Somebody may write its settings meanwhile.
                with contextlib.suppress(OSError):
                    for path in (self.folder.parent, self.folder, *self.folder.iterdir()):
                        os.utime(path)
        return True

    def _is_wanted(self) -> bool:
        """Whether it is used, or was a moment ago."""
        now, came = time.monotonic(), os.fstat(self.users).st_mtime_ns
        if self._is_used() or came != self.last_came:
            self.last_came, self.last_used = came, now
        if now - self.last_used > SECONDS_ALONE:
            return False
        fcntl.flock(self.users, fcntl.LOCK_UN)
        return True

    def _is_used(self) -> bool:
        """Whether somebody holds the lock of its users, is connected, or wants it to stay. If not, that lock is held
        here: who comes waits until this process has ended, and begins with a server of its own."""
        if identity(self.folder / KEEPER) != identity(self.lock):
            # The folder was removed, and there may be another with another server.
            return False
        if not take(self.users, fcntl.LOCK_EX):
            return True
        if settings(self.folder).get("stays") is True or clients(self.socket) > 0:
            fcntl.flock(self.users, fcntl.LOCK_UN)
            return True
        return False


def clients(where: Path) -> int:
    """How many caches are connected to a server. Whoever only looks at it, as this does, is none."""
    # Each has one connection of this name, and perhaps another, on which it hears of changes.
    return (ask(where, "CLIENT LIST") or "").count(" name=dccache ")


def identity(file: int | Path) -> tuple[int, int] | None:
    """Which file it is, whatever its name; None if there is none."""
    try:
        found = os.fstat(file) if isinstance(file, int) else file.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _dies_with_parent() -> Callable[[], None] | None:
    """What a child calls to be killed when this process dies, where there is such a thing."""
    if sys.platform != "linux":
        return None
    try:
        import ctypes

        library = ctypes.CDLL(None)
    except (ImportError, OSError):
        return None
    pr_set_pdeathsig = 1
    return lambda: library.prctl(pr_set_pdeathsig, signal.SIGKILL, 0, 0, 0)


def main(folder: Path, program: str) -> int:
    """Returns as soon as the server answers, or does not work; whoever keeps it goes on."""
    lock = open_lock(folder / KEEPER)
    while not take(lock, fcntl.LOCK_EX):
        # Another one starts it, or has.
        if answers(folder / SOCKET):
            return 0
        time.sleep(0.005)
    child = os.fork()
    if child == 0:
        # Whoever started it may hold signals back, and this has inherited that. What ends it ends the server, too.
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        return Keeper(folder, program, lock).run()
    while not answers(folder / SOCKET):
        if os.waitpid(child, os.WNOHANG) != (0, 0):
            return 1
        time.sleep(0.005)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2]))
