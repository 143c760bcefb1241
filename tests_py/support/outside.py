"""What the tests need beside Python: a browser, Prometheus, and servers that fork. Where it is not installed they are
skipped, by a reason that begins with `LEFT_OUT`, and the run says so at its end."""

import functools
import importlib.util
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from distributed_consistent_cache import _local
from distributed_consistent_cache._cli.demo_servers import install_command
from support.paths import ROOT

LEFT_OUT = "left out:"

# As Debian installs it.
CHROMIUM = "/usr/bin/chromium"

# The oldest supported server. `.ci/run` installs it.
REDIS_6_2 = os.environ.get("DCC_REDIS_6_2")

# A Redis that has `SET IFEQ`. `.ci/run` installs it.
REDIS_8 = os.environ.get("DCC_REDIS_8")

# The folder of etcd, kubectl and Kubernetes' servers, and the Compose program. `.ci/install --full` installs them.
KUBERNETES = os.environ.get("DCC_KUBERNETES")
DOCKER_COMPOSE = os.environ.get("DCC_DOCKER_COMPOSE")

# The package of the previous release. `make test-all` builds it from the git history.
PREVIOUS_RELEASE = ROOT / "target/released/5c6c7027/site"

PACKAGES = (
    "gunicorn", "celery", "uvicorn", "mkdocs", "cachetools", "cashews", "diskcache", "django_redis", "flask_caching",
    "gevent", "eventlet", "PyInstaller", "Cython", "nuitka", "cachebox",
)  # fmt: skip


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
def why_missing(what: str) -> str | None:
    """Return why something is missing and how to install it, or None.

    It probes only what is asked for, since each worker pays for it. It imports no package: gevent would change how the
    cache makes the calls of later tests.
    """
    match what:
        case "browser":
            if importlib.util.find_spec("playwright") is None:
                return "playwright is not installed (pip install playwright)"
            if not _works(CHROMIUM):
                return "there is no browser at /usr/bin/chromium (apt-get install chromium)"
        case "uwsgi":
            if not _works(str(Path(sys.executable).with_name("uwsgi"))):
                return "uwsgi is not installed (pip install uwsgi, which needs a C compiler and Python's headers)"
            if _python_of_uwsgi() != platform.python_version():
                return "uwsgi was built for another Python (pip install --no-cache-dir --force-reinstall uwsgi)"
        case "Python.h":
            if not (shutil.which("cc") and Path(sysconfig.get_path("include"), what).exists()):
                return "a C compiler or Python's headers are missing (apt-get install gcc python3-dev)"
        case "prometheus" | "promtool":
            if not _works(shutil.which(what)):
                return f"{what} is not installed (apt-get install prometheus)"
        case "systemd-analyze" | "sha256sum":
            if not shutil.which(what):
                return f"{what} is not installed (apt-get install systemd coreutils)"
        case "docker-compose":
            if not _works(DOCKER_COMPOSE):
                return "DCC_DOCKER_COMPOSE does not name Docker Compose (conda-forge: docker-compose)"
        case "kubernetes":
            if not (KUBERNETES and _works(f"{KUBERNETES}/etcd") and shutil.which("openssl")):
                packages = "kubernetes-server kubernetes-client etcd"
                return f"openssl is missing, or DCC_KUBERNETES does not name a bin folder (conda-forge: {packages})"
        case "server":
            if not _works(_local.program()):
                return f"there is no Valkey or Redis server ({install_command()})"
        case "redis":
            if not _works(shutil.which("redis-server")):
                return "redis-server is not on PATH (apt-get install redis-server)"
        case "/proc":
            if not Path("/proc/self/task").exists():
                return "this system has no /proc"
        case "huge pages":
            if not Path("/sys/kernel/mm/transparent_hugepage").exists():
                return "this system has no transparent huge pages"
        case "namespaces":
            command = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "true"]
            if not shutil.which("unshare") or subprocess.run(command, capture_output=True, check=False).returncode:
                return "unshare cannot create namespaces here (Linux with unprivileged user namespaces)"
        case "redis 6.2":
            if not _works(REDIS_6_2):
                return "DCC_REDIS_6_2 does not name a Redis 6.2 server (conda-forge: redis-server=6.2)"
        case "redis 8":
            if not _works(REDIS_8):
                return "DCC_REDIS_8 does not name a Redis 8 server (conda-forge: redis-server=8)"
        case "previous release":
            if not PREVIOUS_RELEASE.with_name("installed").exists():
                return "the previous release is not built (make test-all builds it if the clone has commit 5c6c7027)"
        case package if package in PACKAGES and importlib.util.find_spec(package) is None:
            return f"{package} is not installed (pip install {package.replace('_', '-')})"
    return None


def needs(what: str) -> pytest.MarkDecorator:
    """Skip a test where something that `why_missing` knows is missing.

    A test needs the mark for "server" only if another process starts the server, as gunicorn does for `local://`.
    """
    why = why_missing(what)
    return pytest.mark.skipif(why is not None, reason=f"{LEFT_OUT} {why}")


def require(what: str) -> None:
    """Skip the running test where something that `why_missing` knows is missing."""
    if why := why_missing(what):
        pytest.skip(f"{LEFT_OUT} {why}")


def require_no_touch(server):
    """Skip the test unless this server can read a key without counting that as a use."""
    if "NO-TOUCH" not in repr(server.ask("CLIENT", "HELP")):
        pytest.skip("before Redis 7.2, every read counts as a use")
