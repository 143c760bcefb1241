"""What a run of the tests and lints does after a failure, and on a machine that differs from CI's."""

import os
import shutil
import subprocess
import sys
import venv

import pytest

from support import outside
from support.paths import ROOT, TESTS

UNMARKED_TESTS = """
from support import topologies
from distributed_consistent_cache import Cache

def test_server(start_server):
    start_server()

def test_tcp_server():
    topologies.Node()

def test_local():
    Cache.from_url("local://shop")

def test_program(run_program):
    run_program("from distributed_consistent_cache import Cache; Cache.local('shop')")

def test_in_process():
    assert Cache().put("key", 1)
"""

KILLED_RUN = """
import os

def test_wrong():
    assert 1 + 1 == 3

def test_killed():
    os._exit(9)
"""

# A deprecated call, a lint that clippy denies by default, and another format than rustfmt's.
OUTDATED_CRATE = """
#[deprecated] fn old() -> f64 { 3.14159 }
pub fn new() -> f64 { old() }
"""

RECORDING_PYTHON = """#!/bin/sh
if [ "$1" != -m ]; then exec "{python}" "$@"; fi
echo "$*" >>calls
"""
RECORDING_CARGO = """#!/bin/sh
echo "$*" >>calls
case "$*" in *--fleet) exit 1 ;; esac
"""


def run(command, folder, **variables):
    environment = os.environ | {"LEFT_OUT": str(folder / "left-out")} | variables
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120, check=False
    )


def run_pytest_without_server(folder, source):
    (folder / "test_new.py").write_text(source)
    path = os.pathsep.join([str(TESTS), *sys.path])
    # `make` may have linked a server into this Python's environment.
    venv.create(folder / "venv", symlinks=True)

    command = [folder / "venv/bin/python", "-m", "pytest", "-p", "conftest"]
    return run(command, folder, PYTHONPATH=path, PATH="", DCC_SERVERS="")


@pytest.mark.slow
def test_unmarked_tests_that_need_a_missing_server_are_skipped_and_listed(tmp_path):
    done = run_pytest_without_server(tmp_path, UNMARKED_TESTS)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed, 4 skipped" in done.stdout
    assert (tmp_path / "left-out").read_text() == (
        "== left out: 4 tests: there is no Valkey or Redis server (conda install -c conda-forge valkey-server)\n"
    )


@pytest.mark.slow
def test_a_failure_is_printed_although_the_run_is_cut_off(tmp_path):
    done = run_pytest_without_server(tmp_path, KILLED_RUN)

    assert done.returncode == 9
    assert "FAILED test_new.py::test_wrong" in done.stdout
    assert "assert (1 + 1) == 3" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(("tool", "finding"), [("clippy", "use of deprecated function"), ("fmt", "Diff in")])
@pytest.mark.parametrize("is_ci", [False, True])
def test_a_rust_warning_is_shown_and_fails_only_ci(tmp_path, tool, finding, is_ci):
    if not shutil.which("cargo") or run(["cargo", tool, "--version"], tmp_path).returncode:
        pytest.skip(f"{outside.LEFT_OUT} cargo {tool} is not installed (rustup component add clippy rustfmt)")
    (tmp_path / "Cargo.toml").write_text('package = { name = "outdated", edition = "2024" }\nlib.path = "lib.rs"\n')
    (tmp_path / "lib.rs").write_text(OUTDATED_CRATE)

    done = run([ROOT / "tools/lint-rust", tool], tmp_path, CI="true" if is_ci else "")
    assert finding in done.stdout + done.stderr
    assert (done.returncode != 0) == is_ci


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A folder with the scripts, whose Python and cargo record their arguments. The fleet simulator fails."""
    (tmp_path / "tools").symlink_to(ROOT / "tools")
    python = tmp_path / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text(RECORDING_PYTHON.format(python=sys.executable))
    python.chmod(0o755)
    cargo = python.with_name("cargo")
    cargo.write_text(RECORDING_CARGO)
    cargo.chmod(0o755)
    monkeypatch.setenv("PATH", str(cargo.parent), prepend=os.pathsep)

    assert run(["tools/stage", "--begin"], tmp_path).returncode == 0
    return tmp_path


def test_a_failed_group_stops_no_other_and_fails_the_report(checkout):
    assert run(["tools/run-tests", "faults"], checkout).returncode == 0
    assert run(["tools/stage", "--report"], checkout).returncode == 0

    assert run(["tools/run-tests", "simulators", "timing-alone"], checkout).returncode == 1
    *_, simulator, tests = (checkout / "calls").read_text().splitlines()
    assert simulator.endswith("--deployment")
    assert tests.endswith("timing(alone=True)")

    report = run(["tools/stage", "--report"], checkout)
    failures = [line for line in report.stdout.splitlines() if line.startswith("== failed: ")]
    assert report.returncode == 1
    assert len(failures) == 2
    assert "seeds of fleets" in failures[0]
    assert failures[1].endswith("tools/run-tests simulators")


def test_the_command_that_repeats_a_failed_group_runs_the_same_seeds_on_the_same_build(checkout):
    run(["tools/run-tests", "simulators"], checkout, FIRST_SEED="", SEEDS="8", EXTENSION="wheel")

    first_seed = (checkout / "calls").read_text().partition("--first-seed ")[2].split()[0]
    advice = (checkout / "target/stages/failed").read_text().splitlines()[-1]
    assert advice.startswith(f"to repeat it: EXTENSION=wheel SEEDS=8 FIRST_SEED={first_seed} python3 ")


def test_simulator_seeds_are_fresh_and_the_printed_command_replays_them(checkout):
    def simulate(command):
        output = run(["sh", "-c", command], checkout, FIRST_SEED="").stdout
        calls = (checkout / "calls").read_text().splitlines()[-3:]
        return calls, output.partition("to replay these seeds: ")[2].splitlines()[0]

    calls, replay = simulate("tools/run-tests simulators")

    assert simulate("tools/run-tests simulators")[0] != calls
    assert simulate(replay)[0] == calls
