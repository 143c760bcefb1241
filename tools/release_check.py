"""Builds the release files, and tests them as a user would install them. It is a step of `make release`.

    sources ---> sdist ---> wheel, which must equal the one below
       |           `------> smoke tests --------------------------------.
       `-------> wheel ---> metadata, contents, stable ABI              v
                   `------> an empty environment for each CPython: demo and tests
    crates ----> licences, third-party notices, security advisories

The summary has a line for each check: passed, failed, or left out because a tool or the network is unavailable.
It reuses the wheels that `make` has built. With wheels as arguments, it checks only those.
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
DIST, REBUILT, UNPACKED = (OUT / name for name in ("dist", "rebuilt", "unpacked"))

# These run on every CPython. The test targets of `make` run the other tests.
SMOKE_TESTS = [
    "tests_py/contract/test_newest_wins.py",
    "tests_py/contract/test_values.py",
    "tests_py/contract/test_signing.py",
    "tests_py/contract/test_plain_data_only.py",
    "tests_py/engines/embedded/test_nodes_fail.py",
    "tests_py/engines/embedded/test_snapshot.py",
    "tests_py/engines/embedded/test_processes.py",
    "tests_py/runtime/interpreter/test_lifecycle.py",
    "tests_py/runtime/interpreter/test_gil.py",
    "tests_py/stress/test_parallel_reads.py",
]
EVERYDAY = "not slow and not fault and not timing"
TEST_TOOLS = [
    needed for needed in PROJECT["dependency-groups"]["test"] if str(needed).startswith(("hypothesis", "pytest"))
]

ELF_64_LITTLE_ENDIAN = b"\x7fELF\x02\x01"
SHT_SYMTAB = 2

# The release workflow installs the same version.
CARGO_DENY_VERSION = "0.19.0"
DENY_CONFIG = ("--config", ROOT / "tools/deny.toml")

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")


class FailedError(Exception):
    """A check has found a problem in the release."""


class LeftOutError(Exception):
    """A check cannot run on this machine."""


def run(*command: object, cwd: Path = ROOT) -> str:
    """Return a command's output. If it fails, raise FailedError with the last lines."""
    words = [str(word) for word in command]
    pipe, empty = subprocess.PIPE, subprocess.DEVNULL
    done = subprocess.run(words, cwd=cwd, stdin=empty, stdout=pipe, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise FailedError("\n".join([shlex.join(words), *done.stdout.rstrip().splitlines()[-40:]]))
    return done.stdout


def fetch(*command: object) -> None:
    """Run a command that needs the network. If it fails, the check is left out."""
    try:
        run(*command)
    except FailedError as failed:
        raise LeftOutError(
            f"{Path(str(command[0])).name} could not download its files: {last_line(failed)}"
        ) from failed


def last_line(output: object) -> str:
    """Return the last line, which usually holds a program's result."""
    return str(output).strip().splitlines()[-1].strip()


def conda(*packages: str) -> Path:
    """Install packages from conda-forge once, and return the folder of their programs."""
    folder = OUT / "conda" / "-".join(packages)
    if not folder.exists():
        if not shutil.which("micromamba"):
            raise LeftOutError(f"install {' '.join(packages)}, or micromamba to download it")
        fetch("micromamba", "create", "--yes", "--quiet", "--prefix", folder, "--channel", "conda-forge", *packages)
    return folder / "bin"


def passes(*command: object) -> str:
    """Check that a command exits with 0."""
    run(*command)
    return ""


def cargo_deny() -> Path:
    """Return the path of cargo-deny, from PATH or else from conda-forge."""
    return Path(shutil.which("cargo-deny") or conda(f"cargo-deny={CARGO_DENY_VERSION}") / "cargo-deny")


# ---- Dependencies


def licences() -> str:
    """Check that tools/deny.toml allows each crate's licence, and that each comes from crates.io."""
    return passes(cargo_deny(), "--workspace", "--locked", "check", *DENY_CONFIG, "licenses", "sources")


def advisories() -> str:
    """Check that no crate has a RustSec advisory."""
    fetch(cargo_deny(), "fetch", *DENY_CONFIG, "db")
    return passes(cargo_deny(), "--workspace", "--locked", "check", *DENY_CONFIG, "advisories")


# ---- Builds


def sdist() -> str:
    """Build the source distribution, and unpack it for the smoke tests."""
    run("maturin", "sdist", "--out", DIST)
    (archive,) = DIST.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        files.extractall(UNPACKED, filter="data")
    return archive.name


def wheel() -> str:
    """Take the wheel of `make wheel`, which the other checks have tested."""
    (built,) = ROOT.glob("dist/*.whl")
    shutil.copy(built, DIST)
    return f"{built.name}, {built.stat().st_size / 1e6:.1f} MB"


def wheel_of_sdist() -> str:
    """Check that pip builds an identical wheel from the source distribution."""
    (sources,) = UNPACKED.iterdir()
    # The unpacked files have old modification times, so cargo would reuse the previous build.
    touch_crates(sources)
    try:
        run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", REBUILT, sources)
    finally:
        # cargo now watches these copies, because they are in `target`. Its next build would overlook changes in `src`.
        touch_crates(sources)

    original, rebuilt = (contents(built) for folder in (DIST, REBUILT) for built in folder.glob("*.whl"))
    differing = sorted(name for name in original | rebuilt if original.get(name) != rebuilt.get(name))
    if differing:
        raise FailedError(f"these files differ between the wheels: {', '.join(differing)}")
    return f"the same {len(original)} files"


def touch_crates(sources: Path) -> None:
    """Make cargo compile all our crates again."""
    for crate_root in sources.glob("src/*/lib.rs"):
        crate_root.touch()


def contents(built: Path) -> dict[str, bytes]:
    """Return a wheel's files, except the metadata that differs between builds."""
    with zipfile.ZipFile(built) as files:
        build_metadata = re.compile(r".*\.dist-info/(RECORD|WHEEL|sboms/.*)")
        return {name: files.read(name) for name in files.namelist() if not build_metadata.fullmatch(name)}


# ---- Checks of a wheel


def has_notices(built: Path) -> str:
    """Check that the wheel contains the current third-party notices."""
    if NOTICES.read_bytes() not in contents(built).values():
        raise FailedError(f"{NOTICES.name} is missing from the wheel, or is outdated")
    return ""


def is_stripped(built: Path) -> str:
    """Check that the extension module has no symbol table, which would add megabytes."""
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
    """Return the supported CPythons on this machine, by version."""
    found: dict[str, Path] = {}
    supported = SpecifierSet(PROJECT["project"]["requires-python"])
    for python in findpython.find_all(implementation="cpython", freethreaded=without_gil):
        if python.version in supported:
            found.setdefault(str(python.version), python.executable)
    return found


def wanted_pythons() -> dict[str, Path | None]:
    """Return the CPythons to test. A version in the classifiers that is not installed has the path None."""
    found = pythons(without_gil=False)
    named = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["project"]["classifiers"]))
    return found | {minor: None for minor in named if not any(full.startswith(f"{minor}.") for full in found)}


def installed(built: Path, version: str, python: Path | None) -> str:
    """Install the wheel in an empty environment, and run the demo and the smoke tests."""
    python = python or conda(f"python={version}") / "python"
    environment = OUT / "environments" / version
    run(python, "-m", "venv", "--clear", "--without-pip", environment)
    pip = (*PIP, "--python", environment / "bin/python", "install", "--quiet")
    run(*pip, "--no-index", built)
    run(environment / "bin/dccache", "demo")

    fetch(*pip, "--constraint", ROOT / "tools/constraints.txt", *TEST_TOOLS)
    (sources,) = UNPACKED.iterdir()
    output = run(environment / "bin/python", "-m", "pytest", "-n", 4, "-m", EVERYDAY, *SMOKE_TESTS, cwd=sources)
    return f"the demo, and {last_line(output)}"


def without_gil(built: Path | None = None) -> str:
    """Test a cp314t wheel on free-threaded Python. By default, it is the unoptimised one of `make test-slow`."""
    found = (python for version, python in pythons(without_gil=True).items() if version.startswith("3.14."))
    python = shutil.which(os.environ.get("PYTHON_FREE_THREADED", "")) or next(found, None)
    python = Path(python or conda("python-freethreading=3.14") / "python")
    if built is None:
        run("make", "target/free-threaded/installed", f"PYTHON_FREE_THREADED={python}")
        (built,) = ROOT.glob("target/free-threaded/wheel/*.whl")
    return f"{built.name}: {installed(built, 'without-gil', python)}"


# ---- The runner

SUMMARY: list[str] = []


def check(name: str, work: Callable[..., str], *args: object) -> None:
    """Run one check, and add its outcome to the summary."""
    print(f"== {name} ..", flush=True)
    began = time.monotonic()
    try:
        outcome, detail = "passed", work(*args)
    except LeftOutError as error:
        outcome, detail = "left out", str(error)
        with Path(os.environ.get("LEFT_OUT") or os.devnull).open("a", encoding="utf-8") as file:
            print(f"== left out: {name}: {detail}", file=file)
    except FailedError as error:
        print(error, flush=True)
        outcome, detail = "FAILED", last_line(error)
    SUMMARY.append(f"{outcome:8}  {name}, {time.monotonic() - began:.0f} s{detail and ': '}{detail}")
    print(SUMMARY[-1], flush=True)


def main() -> int:
    """Run all checks, or only those of the wheels in the arguments. Return 1 if any failed."""
    # maturin and the checkers are in this Python's environment. pip's build reuses the compiled crates.
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.environ.setdefault("CARGO_TARGET_DIR", str(ROOT / "target"))
    for folder in (DIST, REBUILT, UNPACKED):
        shutil.rmtree(folder, ignore_errors=True)

    wheels = [Path(name).resolve() for name in sys.argv[1:]]
    if not wheels:
        check("licences of the crates", licences)
        check("notices of the crates", passes, sys.executable, "tools/notices.py", "--check")
        check("security advisories", advisories)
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

    print("== release-check: summary", *SUMMARY, sep="\n")
    return any(line.startswith("FAILED") for line in SUMMARY)


if __name__ == "__main__":
    sys.exit(main())
