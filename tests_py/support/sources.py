"""The released sources of frameworks, which have the tests that wheels leave out, and how these are run.

released("cachelib")  ->  a folder with their tests  ->  passed(..): in a process of its own, with the cache at LOCATION
"""

import fcntl
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tarfile
import uuid
from pathlib import Path

import pytest

from support import outside
from support.paths import ROOT, TESTS

PLACE = ROOT / "target" / "frameworks"
CONSTRAINTS = ROOT / "tools/constraints.txt"
# Below the hang guard, which ends the whole run.
FETCH_SECONDS = 100
PLACES = pytest.mark.parametrize("place", ["", pytest.param("local:", marks=outside.needs("server"))])


def fetch(command: list[str], what: str) -> None:
    """Run a command that fetches something. The test is left out where that cannot be had, or not soon."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=FETCH_SECONDS, check=False)
        why = (done.stderr.strip()[-200:] or "it failed") if done.returncode else ""
    except subprocess.TimeoutExpired:
        why = f"it took more than {FETCH_SECONDS} seconds"
    if why:
        pytest.skip(f"{outside.LEFT_OUT} {what} cannot be had: {why}")


def from_npm(package: str) -> Path:
    """The folder of an npm package, given as NAME@VERSION. The test is left out where it cannot be had."""
    if shutil.which("npm") is None:
        pytest.skip(f"{outside.LEFT_OUT} npm is not installed (apt-get install npm)")

    folder = PLACE / package
    if not folder.is_dir():
        quickly = ["--ignore-scripts", "--no-audit", "--no-fund", "--fetch-retries=0", "--fetch-timeout=20000"]
        fetch(["npm", "install", *quickly, "--prefix", f"{folder}.part", package], package)
        Path(f"{folder}.part").rename(folder)
    return folder / "node_modules" / package.partition("@")[0]


def released(name: str, *parts: str) -> Path:
    """Where the sources of the installed version are unpacked, or only these folders of them.

    The test is left out where they cannot be had.
    """
    version = importlib.metadata.version(name)
    folder = PLACE / f"{name}-{version}"
    PLACE.mkdir(parents=True, exist_ok=True)

    # The cases of one test may run in several workers.
    with (PLACE / f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not all((folder / part).exists() for part in parts or [""]):
            download = [sys.executable, "-m", "pip", "--disable-pip-version-check", "download", "--quiet", "--no-deps"]
            # With ":all:", pip would also build the package's build tools from source.
            download += ["--no-binary", name, "--dest", str(PLACE), f"{name}=={version}"]
            fetch(download, f"the sources of {name} {version}")
            _unpack(folder, parts or ("",))
    return folder


def _unpack(folder: Path, parts: tuple[str, ...]) -> None:
    # Older archives have capitals, as in Django-4.2.tar.gz.
    (path,) = (path for path in PLACE.iterdir() if path.name.lower() == f"{folder.name}.tar.gz".lower())
    with tarfile.open(path) as archive:
        # Older Pythons know no filters.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        for member in archive:
            member.name = member.name.partition("/")[2]
            if member.name and member.name.startswith(parts):
                archive.extract(member, folder)


def beside(name: str, *packages: str) -> Path:
    """A folder with these packages alone, for the path of a process. The test is left out where they cannot be had."""
    folder = PLACE / f"beside-{name}"
    PLACE.mkdir(parents=True, exist_ok=True)

    # The cases of one test may run in several workers.
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.is_dir():
            made = folder.with_suffix(".new")
            install = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-deps"]
            install += ["--constraint", str(CONSTRAINTS), "--no-compile"]
            fetch([*install, "--target", str(made), *packages], ", ".join(packages))
            made.rename(folder)
    return folder


def passed(place: str, path: list[Path], *arguments: str | Path) -> tuple[int, int]:
    """Run tests of others, in a process of their own: how many passed, and how many were left out."""
    folders = [*map(str, path), str(TESTS), os.environ.get("PYTHONPATH", "")]
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "--noconftest", "-p", "no:cacheprovider", *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(folders), "LOCATION": f"{place}{uuid.uuid4().hex}"},
        capture_output=True,
        text=True,
        timeout=170,
        check=False,
    )
    assert run.returncode == 0, run.stdout[-3000:] + run.stderr[-1000:]
    counts = {what: int(count) for count, what in re.findall(r"(\d+) (passed|skipped|deselected)", run.stdout)}
    return counts["passed"], counts.get("skipped", 0) + counts.get("deselected", 0)
