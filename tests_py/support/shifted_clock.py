"""Runs a script or a server whose system clock is ahead by the seconds in the file `$SHIFT_FILE`."""

import os
import shutil
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from .helpers import wait_until
from .servers import Server

SHIM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
int clock_gettime(clockid_t which, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int answer = real(which, now);
    if (which == CLOCK_REALTIME) {
        long by = 0;
        FILE *file = fopen(getenv("SHIFT_FILE"), "r");
        if (file) { if (fscanf(file, "%ld", &by) != 1) by = 0; fclose(file); }
        now->tv_sec += by;
    }
    return answer;
}
"""

# Servers call this while their allocator starts, so it must not allocate.
SERVER_SHIM = r"""
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>
int gettimeofday(struct timeval *now, void *zone) {
    int before = errno, result = syscall(SYS_gettimeofday, now, zone);
    char text[32] = {0};
    int file = open(SHIFT_FILE, O_RDONLY);
    if (file >= 0) { if (read(file, text, 31) > 0) now->tv_sec += atol(text); close(file); }
    errno = before;
    return result;
}
"""

NEEDS_A_SHIM = pytest.mark.skipif(
    not sys.platform.startswith("linux") or not shutil.which("cc"), reason="a preloaded library is made"
)


class ShiftedServer(Server):
    """A server whose clock a test can set."""

    def __init__(self, folder: Path) -> None:
        self._shift_file = folder / "shift"
        shim = folder / "shim.so"
        command = ["cc", "-shared", "-fPIC", f'-DSHIFT_FILE="{self._shift_file}"', "-xc", "-", "-o", str(shim)]
        subprocess.run(command, input=SERVER_SHIM, text=True, check=True)

        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(shim))
            super().__init__()

    def shift(self, seconds: int) -> None:
        """Puts its clock this far ahead of the real time."""
        draft = self._shift_file.with_suffix(".new")
        draft.write_text(str(seconds))
        draft.replace(self._shift_file)
        wait_until(lambda: abs(int(self.ask("TIME")[0]) + 0.5 - time.time() - seconds) < 1)


def run_shifted(script: str, tmp_path: Path, *arguments: str) -> None:
    source, shim, shift = tmp_path / "shim.c", tmp_path / "shim.so", tmp_path / "shift"
    source.write_text(SHIM)
    shift.write_text("0")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", shim, source, "-ldl"], check=True)
    environment = {**os.environ, "LD_PRELOAD": str(shim), "SHIFT_FILE": str(shift)}
    command = [sys.executable, "-W", "error", "-c", textwrap.dedent(script), *arguments]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert run.returncode == 0, run.stderr
