"""What the tests need beside Python: a browser, Prometheus, and servers that fork. Where it is not installed they are
skipped, by a reason that begins with `LEFT_OUT`, and the run says so at its end."""

import functools
import importlib.util
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import servers

LEFT_OUT = "left out:"

# As Debian installs it.
CHROMIUM = "/usr/bin/chromium"

# The oldest supported server. `.ci/run` installs it.
REDIS_6_2 = os.environ.get("DCC_REDIS_6_2")

PACKAGES = ("gunicorn", "celery", "uvicorn", "mkdocs", "cachetools", "diskcache", "django_redis", "flask_caching")


def _works(program: str | None) -> bool:
    try:
        subprocess.run([program or "", "--version"], capture_output=True, timeout=60, check=True)
    except (OSError, subprocess.SubprocessError):
        return False
    return True


def _python_of_uwsgi() -> str:
    asked = [str(Path(sys.executable).with_name("uwsgi")), "--python-version"]
    return subprocess.run(asked, capture_output=True, text=True, timeout=60, check=False).stdout.strip()


@functools.cache
def _missing() -> dict[str, str]:
    missing = {}
    if importlib.util.find_spec("playwright") is None:
        missing["browser"] = "playwright is not installed (pip install playwright)"
    elif not _works(CHROMIUM if Path(CHROMIUM).exists() else None):
        missing["browser"] = "there is no browser at /usr/bin/chromium (apt-get install chromium)"
    if not _works(str(Path(sys.executable).with_name("uwsgi"))):
        missing["uwsgi"] = "uwsgi is not installed (pip install uwsgi, which needs a C compiler and Python's headers)"
    elif _python_of_uwsgi() != platform.python_version():
        missing["uwsgi"] = "uwsgi was built for another Python (pip install --no-cache-dir --force-reinstall uwsgi)"
    for package in PACKAGES:
        if importlib.util.find_spec(package) is None:
            missing[package] = f"{package} is not installed (pip install {package.replace('_', '-')})"
    for program in ("prometheus", "promtool"):
        if not _works(shutil.which(program)):
            missing[program] = f"{program} is not installed (apt-get install prometheus)"
    if not _works(servers.program()):
        missing["server"] = "there is no Valkey or Redis server (apt-get install redis-server)"
    if not _works(REDIS_6_2):
        missing["redis 6.2"] = "DCC_REDIS_6_2 does not name a Redis 6.2 server (conda-forge: redis-server=6.2)"
    return missing


def needs(what: str) -> pytest.MarkDecorator:
    """Skip where there is no `browser`, `uwsgi`, `prometheus`, `promtool` or `server`, or none of `PACKAGES`."""
    why = _missing().get(what)
    return pytest.mark.skipif(why is not None, reason=f"{LEFT_OUT} {why}")
