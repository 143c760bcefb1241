"""The documented commands that compile the package or run tests.

Running them here would repeat the whole build. So each is either a step of CI, or gets a dry run.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

import pytest

from distributed_consistent_cache import __version__
from faults.scenarios import SCENARIOS
from support.manual import commands
from support.paths import DOCS, ROOT, TESTS

CONTRIBUTING = "../CONTRIBUTING"
PAGES = ["../README", CONTRIBUTING, *(str(path.relative_to(DOCS).with_suffix("")) for path in DOCS.rglob("*.md"))]


def output_of(command: Sequence[str], folder: Path = ROOT) -> str:
    # maturin is installed beside this Python. The flags of an outer `make` must not apply.
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "MAKEFLAGS": ""}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=100)


def targets_of_ci() -> set[str]:
    script = (ROOT / ".ci/run").read_text(encoding="utf-8")
    steps = re.findall(r"^step .* make ([\w-]+)", script, re.MULTILINE)

    workflow = (ROOT / ".github/workflows/timing.yml").read_text(encoding="utf-8")
    scheduled = re.findall(r"run: make ([\w-]+)", workflow)
    return {*steps, *scheduled}


def test_ci_runs_each_documented_make_command() -> None:
    documented = {shlex.join(call) for name in PAGES for call in commands(name, "make")}

    assert documented
    assert documented - targets_of_ci() == set()


@pytest.mark.slow
def test_make_develop_passes_a_dry_run() -> None:
    assert "maturin develop" in output_of(["make", "--dry-run", "develop"])


@pytest.mark.slow
def test_the_documented_pip_install_passes_a_dry_run() -> None:
    (call,) = commands("installation", "pip")
    dry_run = ["--dry-run", "--ignore-installed", "--no-build-isolation", "--no-index", "--quiet", "--report", "-"]

    report = json.loads(output_of([sys.executable, "-m", "pip", *call, *dry_run]))

    (package,) = report["install"]
    assert package["metadata"]["name"] == "distributed-consistent-cache"
    assert package["metadata"]["version"] == __version__


@pytest.mark.slow
def test_the_documented_fault_commands_name_known_scenarios_and_flags() -> None:
    help_call, *runs = commands("../tests_py/README", "python")
    assert "--help" in help_call
    flags = re.findall(r"--\w+", output_of([sys.executable, *help_call], TESTS))

    words = {word for call in runs for word in call if not word.isdigit()}
    assert words - {*flags, *SCENARIOS} == {"-m", "faults"}


def test_the_documented_editable_install_brings_the_test_tools() -> None:
    _, install = commands(CONTRIBUTING, "pip")
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]

    assert {"include-group": "test"} in groups[install[install.index("--group") + 1]]


def test_the_documented_pytest_commands_name_existing_paths() -> None:
    paths = [word for call in commands(CONTRIBUTING, "pytest") for word in call if word.startswith("tests_py")]

    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
