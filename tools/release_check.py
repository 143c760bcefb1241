"""Builds what a release publishes, and looks at it as those do who install it: `make release-check`.

    these files ---> sdist ---> wheel: is it the same?
         |             `------> tests ------------------------------------.
         `---------> wheel ---> metadata, contents, stable ABI            |
                       `------> an empty environment of each CPython: the demo, and what is promised
    the crates ---> licences, notices in the wheel, known faults

Each check ends as a line of the summary: passed, left out, or failed. What cannot be had here is left out, and said.
With wheels as arguments it builds none, and looks at these.
"""

import os
import re
import shlex
import shutil
import struct
import subprocess
import sys
import tarfile
import time
import tomllib
import zipfile
from collections.abc import Callable
from pathlib import Path

import findpython
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
NOTICES = ROOT / "THIRD-PARTY.txt"

OUT = ROOT / "target/release-check"
DIST, AGAIN, UNPACKED, WITHOUT_GIL = (OUT / name for name in ("dist", "again", "unpacked", "without-gil"))

# What a user notices first, on every CPython. The test targets of `make` run all tests on one.
PROMISES = [
    "tests_py/contract/test_newest_wins.py",
    "tests_py/contract/test_values.py",
    "tests_py/contract/test_signing.py",
    "tests_py/contract/test_plain_data_only.py",
    "tests_py/engines/embedded/test_nodes_fail.py",
    "tests_py/engines/embedded/test_snapshot.py",
    "tests_py/engines/embedded/test_processes.py",
    "tests_py/runtime/interpreter/test_lifecycle.py",
    "tests_py/runtime/interpreter/test_gil.py",
    "tests_py/runtime/interpreter/test_parallel_reads.py",
]
TESTERS = [
    needed for needed in PROJECT["dependency-groups"]["test"] if str(needed).startswith(("hypothesis", "pytest"))
]

ELF_64_LITTLE_ENDIAN = b"\x7fELF\x02\x01"
SHT_SYMTAB = 2

# The release workflow installs the same version.
CARGO_DENY_VERSION = "0.19.0"

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
MATURIN = ("maturin", "build", "--quiet", "--locked")


class FailedError(Exception):
    """The release is not as it should be."""


class LeftOutError(Exception):
    """This cannot be checked here."""


def run(*command: object, cwd: Path = ROOT) -> str:
    """What a command prints. If it fails, the end of that is the error."""
    words = [str(word) for word in command]
    pipe, empty = subprocess.PIPE, subprocess.DEVNULL
    done = subprocess.run(words, cwd=cwd, stdin=empty, stdout=pipe, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise FailedError("\n".join([shlex.join(words), *done.stdout.rstrip().splitlines()[-40:]]))
    return done.stdout


def fetch(*command: object) -> None:
    """Run a command that needs the network. Where it fails, the check is left out."""
    try:
        run(*command)
    except FailedError as failed:
        raise LeftOutError(f"{Path(str(command[0])).name} could not fetch it: {last_line(failed)}") from failed


def last_line(told: object) -> str:
    """Where programs say how it went."""
    return str(told).strip().splitlines()[-1].strip()


def conda(*packages: str) -> Path:
    """The programs of packages from conda-forge."""
    folder = OUT / "conda" / "-".join(packages)
    if not folder.exists():
        if not shutil.which("micromamba"):
            raise LeftOutError("it is not installed here, and neither is micromamba, which could fetch it")
        fetch("micromamba", "create", "--yes", "--quiet", "--prefix", folder, "--channel", "conda-forge", *packages)
    return folder / "bin"


def passes(*command: object) -> str:
    """A tool finds nothing to complain of."""
    run(*command)
    return ""


def cargo_deny() -> Path:
    """The tool that knows licences and faults of crates."""
    return Path(shutil.which("cargo-deny") or conda(f"cargo-deny={CARGO_DENY_VERSION}") / "cargo-deny")


# ---- the crates


def licences() -> str:
    """Each crate may be shipped by its licence, and comes from crates.io: deny.toml."""
    return passes(cargo_deny(), "--workspace", "--locked", "check", "licenses", "sources")


def known_faults() -> str:
    """No crate has a fault that the database of RustSec knows."""
    fetch(cargo_deny(), "fetch", "db")
    return passes(cargo_deny(), "--workspace", "--locked", "check", "advisories")


# ---- what is built


def sdist() -> str:
    """The source distribution, also unpacked: tests are taken from there."""
    run("maturin", "sdist", "--out", DIST)
    (archive,) = DIST.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        files.extractall(UNPACKED, filter="data")
    return archive.name


def wheel() -> str:
    """The wheel, as `make wheel` builds it."""
    run(*MATURIN, "--release", "--out", DIST, "--interpreter", sys.executable)
    (built,) = DIST.glob("*.whl")
    return f"{built.name}, {built.stat().st_size / 1e6:.1f} MB"


def wheel_of_sdist() -> str:
    """What pip makes of the source distribution is that wheel."""
    (sources,) = UNPACKED.iterdir()
    # Its files have an old date: cargo would take them for those that it has just built.
    for crate_root in sources.glob("src/*/lib.rs"):
        crate_root.touch()
    run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", AGAIN, sources)
    here, again = (contents(built) for folder in (DIST, AGAIN) for built in folder.glob("*.whl"))
    if other := sorted(name for name in here | again if here.get(name) != again.get(name)):
        raise FailedError(f"these files of the wheel are not the same: {', '.join(other)}")
    return f"the same {len(here)} files"


def contents(built: Path) -> dict[str, bytes]:
    """The files of a wheel, without those that say when, where and for what it was built."""
    with zipfile.ZipFile(built) as files:
        told = re.compile(r".*\.dist-info/(RECORD|WHEEL|sboms/.*)")
        return {name: files.read(name) for name in files.namelist() if not told.fullmatch(name)}


# ---- what is published


def has_notices(built: Path) -> str:
    """Its notices are those of the crates it is made of."""
    if NOTICES.read_bytes() not in contents(built).values():
        raise FailedError(f"{NOTICES.name} is not in it, or it is another")
    return ""


def is_stripped(built: Path) -> str:
    """Its extension module has no symbol table, which would add megabytes."""
    (module,) = (data for name, data in contents(built).items() if name.endswith((".so", ".pyd")))
    if not module.startswith(ELF_64_LITTLE_ENDIAN):
        raise LeftOutError("only ELF files are checked")

    (sections_at,) = struct.unpack_from("<Q", module, 0x28)
    section_bytes, sections = struct.unpack_from("<HH", module, 0x3A)
    kinds = [struct.unpack_from("<I", module, sections_at + index * section_bytes + 4)[0] for index in range(sections)]
    if SHT_SYMTAB in kinds:
        raise FailedError("the extension module has a symbol table: check `strip` in Cargo.toml")
    return ""


def pythons(*, without_gil: bool) -> dict[str, Path]:
    """The CPythons on this machine that the package is for, by version."""
    found: dict[str, Path] = {}
    supported = SpecifierSet(PROJECT["project"]["requires-python"])
    for python in findpython.find_all(implementation="cpython", freethreaded=without_gil):
        if python.version in supported:
            found.setdefault(str(python.version), python.executable)
    return found


def wanted_pythons() -> dict[str, Path | None]:
    """The same, and those versions that the package names and that are not on this machine: 3.14 and no place."""
    found = pythons(without_gil=False)
    named = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["project"]["classifiers"]))
    return found | {minor: None for minor in named if not any(has.startswith(f"{minor}.") for has in found)}


def installed(built: Path, version: str, python: Path | None) -> str:
    """Where nothing else is installed, the demo runs, and the tests from the source distribution."""
    python = python or conda(f"python={version}") / "python"
    environment = OUT / "environments" / version
    run(python, "-m", "venv", "--clear", "--without-pip", environment)
    pip = (*PIP, "--python", environment / "bin/python", "install", "--quiet")
    run(*pip, "--no-index", built)
    run(environment / "bin/dccache", "demo")
    fetch(*pip, "--constraint", ROOT / "constraints.txt", *TESTERS)
    (sources,) = UNPACKED.iterdir()
    return f"the demo, and {last_line(run(environment / 'bin/python', '-m', 'pytest', *PROMISES, cwd=sources))}"


def without_gil(built: Path | None = None) -> str:
    """The cp314t wheel works on free-threaded Python. If none is given, a quick one is built."""
    found = (python for version, python in pythons(without_gil=True).items() if version.startswith("3.14."))
    python = next(found, None) or conda("python-freethreading=3.14") / "python"
    if built is None:
        run(*MATURIN, "--profile", "unoptimised", "--out", WITHOUT_GIL, "--interpreter", python)
        (built,) = WITHOUT_GIL.glob("*.whl")
    return f"{built.name}: {installed(built, 'without-gil', python)}"


# ---- one after the other

SUMMARY: list[str] = []


def check(name: str, work: Callable[..., str], *given: object) -> None:
    """Do one check, and keep for the summary how it ended."""
    print(f"== {name} ..", flush=True)
    began = time.monotonic()
    try:
        ended, told = "passed", work(*given)
    except LeftOutError as why:
        ended, told = "left out", str(why)
    except FailedError as why:
        print(why, flush=True)
        ended, told = "FAILED", last_line(why)
    SUMMARY.append(f"{ended:8}  {name}, {time.monotonic() - began:.0f} s{told and ': '}{told}")
    print(SUMMARY[-1], flush=True)


def main() -> int:
    """Do all checks, or those of the wheels that are given; 1 if any failed."""
    # maturin and the checkers are beside this Python. What pip builds finds the crates that are built already.
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.environ.setdefault("CARGO_TARGET_DIR", str(ROOT / "target"))
    for folder in (DIST, AGAIN, UNPACKED, WITHOUT_GIL):
        shutil.rmtree(folder, ignore_errors=True)
    wheels = [Path(name).resolve() for name in sys.argv[1:]]
    if not wheels:
        check("licences of the crates", licences)
        check("notices of the crates", passes, sys.executable, "tools/notices.py", "--check")
        check("known faults of the crates", known_faults)
    check("source distribution", sdist)
    if not wheels:
        check("wheel", wheel)
        check("wheel from the source distribution", wheel_of_sdist)
        check("Python without a GIL", without_gil)
        wheels = list(DIST.glob("*.whl"))
    for built in wheels:
        check("notices in the wheel", has_notices, built)
        check("no symbol table", is_stripped, built)
        check("twine: metadata", passes, "twine", "check", "--strict", built, *DIST.glob("*.tar.gz"))
        check("check-wheel-contents", passes, "check-wheel-contents", built)
        if "-cp314t-" in built.name:
            check("Python without a GIL", without_gil, built)
            continue
        check("abi3audit: stable ABI", passes, "abi3audit", "--strict", "--summary", built)
        for version, python in wanted_pythons().items():
            check(f"CPython {version}", installed, built, version, python)
    print("== release-check: what was looked at", *SUMMARY, sep="\n")
    return any(line.startswith("FAILED") for line in SUMMARY)


if __name__ == "__main__":
    sys.exit(main())
