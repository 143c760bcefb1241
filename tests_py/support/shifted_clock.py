"""Runs a script whose system clock is ahead by the seconds that it writes to the file `$SHIFT_FILE`."""

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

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

NEEDS_A_SHIM = pytest.mark.skipif(
    not sys.platform.startswith("linux") or not shutil.which("cc"), reason="a preloaded library is made"
)


def run_shifted(script: str, tmp_path: Path, *arguments: str) -> None:
    source, shim, shift = tmp_path / "shim.c", tmp_path / "shim.so", tmp_path / "shift"
    source.write_text(SHIM)
    shift.write_text("0")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", shim, source, "-ldl"], check=True)
    environment = {**os.environ, "LD_PRELOAD": str(shim), "SHIFT_FILE": str(shift)}
    command = [sys.executable, "-W", "error", "-c", textwrap.dedent(script), *arguments]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert run.returncode == 0, run.stderr
