"""`make test-changed` runs the tests that are near a change."""

import re
import shutil
import subprocess

import pytest

from support.paths import ROOT, TESTS

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="it needs git")

SCRIPT = ROOT / "tools/test-changed"
PACKAGE = "python/distributed_consistent_cache"


@pytest.fixture
def chosen_for(tmp_path):
    """Return the crates and Python tests that the script hands to `tools/run-tests` after a change of one file."""

    def run(*command):
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60)

    (tmp_path / "tests_py").symlink_to(TESTS)
    (tmp_path / "tools").mkdir()
    for name, source in {"build": "", "run-tests": "echo chosen: $CRATES $PYTHON_TESTS"}.items():
        (tmp_path / "tools" / name).write_text(f"#!/bin/sh\n{source}\n")
        (tmp_path / "tools" / name).chmod(0o755)

    run("git", "init", "--quiet")
    run("git", "add", ".")
    tree = run("git", "write-tree").strip()

    def choose(file):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
        output = run("env", "CRATES=", "PYTHON_TESTS=", SCRIPT, tree)
        return set(" ".join(re.findall("chosen:(.*)", output)).split())

    return choose


def test_a_change_of_the_client_runs_python_tests_on_servers(chosen_for):
    chosen = chosen_for("src/remote/selection.rs")

    assert chosen >= {"dcc-remote", "tests_py/engines/single", "tests_py/engines/fleet"}
    assert "tests_py/engines/embedded" not in chosen


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (f"{PACKAGE}/_cli/fleet.py", "tests_py/operations/commands"),
        (f"{PACKAGE}/contrib/flask.py", "tests_py/frameworks"),
        ("src/remote/fleet/rules.md", "tests_py/project/docs"),
        ("src/remote/tests/near.rs", "dcc-remote"),
    ],
)
def test_a_change_runs_only_the_tests_of_its_subject(chosen_for, file, expected):
    assert chosen_for(file) == {expected}


def test_each_path_in_the_table_exists():
    table = SCRIPT.read_text().partition("python_tests_of() {")[2].partition("esac")[0]
    patterns = " ".join(re.findall(r"\) echo ([\w/{},. ]+)", table))
    paths = subprocess.check_output(["bash", "-c", f"echo {patterns}"], text=True).split()

    assert "engines/fleet" in paths
    assert [path for path in paths if not (TESTS / path).exists()] == []
