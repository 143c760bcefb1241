"""The three tiers together run every test once, and a plain `pytest` is the first.

The real scripts and settings run on a small project, which has a test for each folder and each combination of marks.
"""

import itertools
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support import outside
from support.paths import ROOT, TESTS

FIRST_FOLDERS = ("mission/", "contract/", "stress/", "compat/", "engines/embedded/")
FOLDERS = sorted({f"{path.parent.relative_to(TESTS).as_posix()}/" for path in TESTS.rglob("test_*.py")})
MARKS = {"slow": "slow", "fault": "fault", "timing": "timing", "alone": "timing(alone=True)"}
COMBINATIONS = [names for size in range(4) for names in itertools.combinations(MARKS, size)]

# The real hook, without the fixtures and plugins around it.
CONFTEST = f"""
import runpy
import sys

sys.path.append({str(TESTS)!r})
pytest_collection_modifyitems = runpy.run_path({str(TESTS / "conftest.py")!r})["pytest_collection_modifyitems"]
"""

RUST_TESTS = """
fn record(test: &str) {
    use std::io::Write;
    let mut file = std::fs::File::options().append(true).open("../ran").unwrap();
    file.write_all(format!("{}::{test}\\n", env!("CARGO_PKG_NAME")).as_bytes()).unwrap();
}
#[test] fn plain() { record("plain") }
#[test] #[ignore] fn long() { record("long") }
#[test] #[ignore] fn timing_bound() { record("timing_bound") }
"""
CRATES = ["dcc-py", "dcc-simulation"]


def groups(tier: str, *, of_rust: bool) -> list[str]:
    (line,) = re.findall(rf"^{tier}_TIER := (.*)", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    return [group for group in line.split() if group.endswith("rust") == of_rust]


def run(project: Path, *command: str, **variables: str) -> str:
    environment = os.environ | {"EXTENSION": "wheel", "PYTEST_ADDOPTS": "--collect-only", "LEFT_OUT": ""} | variables
    done = subprocess.run(
        command, cwd=project, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def collected(project: Path, *command: str) -> list[str]:
    return sorted(re.findall(r"^tests_py/(\S+::\S+)$", run(project, *command), re.MULTILINE))


def name_of(marks: tuple[str, ...]) -> str:
    return "_".join(["test", *marks])


def cases(folders: list[str], combinations: list[tuple[str, ...]]) -> list[str]:
    return sorted(f"{folder}test_marks.py::{name_of(marks)}" for folder in folders for marks in combinations)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = tmp_path_factory.mktemp("project")
    (project / "tools").symlink_to(ROOT / "tools")
    shutil.copy(ROOT / "pyproject.toml", project)

    python = project / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)

    module = "import pytest\n"
    for marks in COMBINATIONS:
        module += "".join(f"@pytest.mark.{MARKS[mark]}\n" for mark in marks)
        module += f"def {name_of(marks)}(): pass\n"

    tests = project / "tests_py"
    for folder in FOLDERS:
        (tests / folder).mkdir(parents=True, exist_ok=True)
        (tests / folder / "test_marks.py").write_text(module)
    for folder in tests.glob("*/**/"):
        (folder / "__init__.py").touch()
    (tests / "conftest.py").write_text(CONFTEST)
    return project


def test_each_python_test_is_in_one_tier_by_its_folder_and_marks(project: Path) -> None:
    first, second, third = (
        collected(project, "tools/run-tests", *groups(tier, of_rust=False)) for tier in ("FIRST", "SECOND", "THIRD")
    )

    assert sorted(first + second + third) == cases(FOLDERS, COMBINATIONS)
    assert first == cases([folder for folder in FOLDERS if folder.startswith(FIRST_FOLDERS)], [()])
    assert sorted(first + second) == cases(FOLDERS, [(), ("fault",), ("slow", "fault")])
    assert collected(project, ".venv/bin/python", "-m", "pytest") == first


@pytest.mark.parametrize(
    ("arguments", "combinations"),
    [
        ("tests_py/mission", [()]),
        ("tests_py/mission/test_marks.py", COMBINATIONS),
        ("tests_py/mission/test_marks.py::test_slow", [("slow",)]),
    ],
)
def test_marked_test_runs_if_it_or_its_file_is_named(
    project: Path, arguments: str, combinations: list[tuple[str, ...]]
) -> None:
    assert collected(project, ".venv/bin/python", "-m", "pytest", arguments) == cases(["mission/"], combinations)


@pytest.mark.parametrize("runner", ["nextest", "test"])
def test_each_rust_test_is_in_a_tier(project: Path, tmp_path: Path, runner: str) -> None:
    cargo = shutil.which("cargo")
    if not cargo or subprocess.run([cargo, runner, "--help"], capture_output=True, check=False).returncode:
        pytest.skip(f"{outside.LEFT_OUT} cargo {runner} is not installed (cargo install cargo-nextest)")

    (project / "Cargo.toml").write_text(f'[workspace]\nresolver = "3"\nmembers = {CRATES}\n')
    for crate in CRATES:
        (project / crate).mkdir(exist_ok=True)
        manifest = f'package = {{ name = "{crate}", edition = "2024" }}\nlib.path = "lib.rs"\n'
        (project / crate / "Cargo.toml").write_text(manifest)
        (project / crate / "lib.rs").write_text(RUST_TESTS)

    # This cargo comes first on PATH, and has no nextest.
    if runner == "test":
        (tmp_path / "cargo").write_text(f'#!/bin/sh\n[ "$1" != nextest ] && exec "{cargo}" "$@"\n')
        (tmp_path / "cargo").chmod(0o755)
    variables = {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}", "CARGO_TARGET_DIR": str(project / "target")}

    def ran(tier: str) -> set[str]:
        (project / "ran").write_text("")
        run(project, "tools/run-tests", *groups(tier, of_rust=True), **variables)
        return set((project / "ran").read_text().split())

    first = ran("FIRST")
    assert first == {"dcc-py::plain"}
    assert ran("SECOND") - first == {"dcc-simulation::plain"}
    assert ran("THIRD") == {f"{crate}::{test}" for crate in CRATES for test in ("long", "timing_bound")}


def test_rust_timing_tests_are_ignored() -> None:
    """Otherwise a plain `cargo test` would run them beside other tests."""
    sources = [path.read_text(encoding="utf-8") for name in ("src", "tests_rs") for path in (ROOT / name).rglob("*.rs")]
    tests = [test for source in sources for test in re.findall(r"(.*)\n *fn (timing_\w+)\(\)", source)]

    assert tests
    assert [name for attribute, name in tests if "#[ignore" not in attribute] == []
