"""`make release` checks one commit, and resumes after a failure."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from support.paths import ROOT

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="it needs git")

MAKEFILE = """
builds first second third:
\t@echo ran $@
\t@test ! -e target/break-$@
partial: missing
\t@tools/stage others true
missing:
\t@echo ran $@
\t@echo "== left out: the browser" >>target/stages/left-out
seeds:
\t@echo ran $$FIRST_SEED
\t@false
editing:
\t@echo >>Makefile
"""


class Clone:
    def __init__(self, folder):
        self.folder = folder
        (folder / "target").mkdir()
        (folder / "tools").symlink_to(ROOT / "tools")
        (folder / "Makefile").write_text(MAKEFILE)
        (folder / ".gitignore").write_text("target\n")

        self.run("git", "init")
        self.commit()

    def run(self, *command):
        environment = os.environ | {"MAKEFLAGS": "", "FIRST_SEED": "", "GIT_CONFIG_GLOBAL": os.devnull}
        return subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    def commit(self):
        self.run("git", "add", ".")
        self.run(
            "git", "-c", "user.name=test", "-c", "user.email=", "commit", "--allow-empty", "-mx"
        ).check_returncode()

    def release(self, checks="first second third"):
        """The exit code, and the targets that ran."""
        done = self.run("tools/release", "builds", *checks.split())
        return done.returncode, re.findall(r"(?m)^ran (.*)", done.stdout)


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


def test_second_run_repeats_only_the_failed_check(clone):
    (clone.folder / "target/break-second").touch()
    assert clone.release() == (1, ["builds", "first", "second", "third"])

    (clone.folder / "target/break-second").unlink()
    assert clone.release() == (0, ["builds", "second"])


def test_new_commit_gets_every_check(clone):
    clone.release()
    clone.commit()

    assert clone.release() == (0, ["builds", "first", "second", "third"])


def test_failed_build_stops_the_run(clone):
    (clone.folder / "target/break-builds").touch()

    assert clone.release() == (2, ["builds"])


def test_edit_stops_the_run_and_voids_the_running_check(clone):
    assert clone.release("editing first") == (1, ["builds"])
    assert clone.release() == (1, [])
    assert not list(clone.folder.glob("target/**/passed"))


def test_resumed_run_still_lists_what_was_left_out(clone):
    assert clone.release("partial") == (0, ["builds", "missing"])

    assert "left out: the browser" in clone.run("tools/release", "builds", "partial").stdout


def test_check_that_was_left_out_whole_fails_and_is_repeated(clone):
    assert clone.release("missing first") == (1, ["builds", "missing", "first"])
    assert clone.release("missing first") == (1, ["builds", "missing"])


def test_seeds_change_only_with_the_commit(clone):
    _, (_, seed) = clone.release("seeds")
    assert clone.release("seeds") == (1, ["builds", seed])

    clone.commit()
    _, (_, next_seed) = clone.release("seeds")
    assert int(next_seed) != int(seed)


def locked_crates(folder: Path) -> dict[str, tuple[str, list[str]]]:
    """Return the version of each of our crates in a lock file, and which of the others it uses."""
    packages = tomllib.loads((folder / "Cargo.lock").read_text(encoding="utf-8"))["package"]
    ours = {package["name"]: package for package in packages if "source" not in package}
    return {
        name: (package["version"], [used for used in package["dependencies"] if used in ours])
        for name, package in ours.items()
    }


def test_lock_file_of_the_fuzz_targets_has_the_crates_of_the_workspace() -> None:
    """Otherwise only `make lint` and `make release` would fail, and CI runs neither."""
    of_fuzz = locked_crates(ROOT / "fuzz")
    del of_fuzz["distributed-consistent-cache-fuzz"]
    of_workspace = locked_crates(ROOT)

    # A lock file lists dev-dependencies only for the members of its own workspace.
    for_tests = tomllib.loads((ROOT / "Cargo.toml").read_text(encoding="utf-8"))["dev-dependencies"]
    version, used = of_workspace["distributed-consistent-cache"]
    of_workspace["distributed-consistent-cache"] = version, [name for name in used if name not in for_tests]

    assert of_fuzz == {name: of_workspace.get(name) for name in of_fuzz}, "see CONTRIBUTING.md, on Cargo.lock"
