"""`tools/with_server.py` chooses the server for `make`. These tests download nothing: `.ci/run` tries both sources."""

import shutil
import subprocess
import sys

import pytest

from support import servers
from support.paths import ROOT

TOOL = ROOT / "tools/with_server.py"
FIND_SERVER = ("/bin/sh", "-c", "command -v redis-server || echo no server")


@pytest.fixture
def programs(tmp_path):
    """The only folder on the PATH."""
    folder = tmp_path / "bin"
    folder.mkdir()
    return folder


@pytest.fixture
def run_tool(tmp_path, programs):
    """Runs the tool in an empty project."""
    (tmp_path / "tools").mkdir()
    tool = shutil.copy(TOOL, tmp_path / "tools")

    def run(*arguments, **variables):
        environment = {"PATH": str(programs), "HOME": str(tmp_path), **variables}
        command = [sys.executable, tool, *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)

    return run


def write_script(path, line):
    path.write_text(f"#!/bin/sh\n{line}\n")
    path.chmod(0o755)


def test_a_server_on_path_is_used_and_nothing_is_written(run_tool, programs, tmp_path):
    (programs / "redis-server").symlink_to(servers.program())

    assert run_tool(*FIND_SERVER).stdout == f"{programs}/redis-server\n"
    assert not (tmp_path / "target").exists()


def test_an_unpacked_server_is_reused_unless_its_source_is_excluded(run_tool, tmp_path):
    unpacked = tmp_path / "target/server/debian/bin/redis-server"
    unpacked.parent.mkdir(parents=True)
    unpacked.symlink_to(servers.program())

    assert run_tool(*FIND_SERVER).stdout == f"== server: target/server/debian/bin/redis-server\n{unpacked}\n"
    assert run_tool(*FIND_SERVER, SERVER_SOURCES="").stdout.endswith("\nno server\n")


@pytest.mark.parametrize(("arguments", "sources"), [(["--hide"], "debian"), ([], "")], ids=["hidden", "excluded"])
def test_an_unpacked_server_is_linked_into_the_environment_until_it_is_left_out(run_tool, tmp_path, arguments, sources):
    unpacked = tmp_path / "target/server/debian/bin/redis-server"
    link = tmp_path / ".venv/bin/redis-server"
    for path in (unpacked, link):
        path.parent.mkdir(parents=True)
    unpacked.symlink_to(servers.program())

    for _ in range(2):
        assert run_tool(*FIND_SERVER).returncode == 0
        assert link.readlink() == unpacked

    run_tool(*arguments, *FIND_SERVER, SERVER_SOURCES=sources)
    assert not link.is_symlink()


@pytest.mark.parametrize("script", ["echo Redis server v=6.0.16", "exit 127"], ids=["too old", "broken"])
def test_an_unusable_server_on_path_is_ignored(run_tool, programs, script):
    write_script(programs / "redis-server", script)

    output = run_tool(*FIND_SERVER).stdout
    assert f"ignoring {programs}/redis-server" in output
    assert output.endswith("\nno server\n")


def test_the_command_runs_and_sets_the_exit_code_when_every_download_fails(run_tool, programs):
    for name in ("micromamba", "apt-get", "dpkg-deb"):
        write_script(programs / name, "exit 1")

    done = run_tool("/bin/sh", "-c", "exit 7")
    assert (done.returncode, done.stderr) == (7, "")
    assert "not from conda-forge: the download failed" in done.stdout
    assert "not from debian: the download failed" in done.stdout


def test_hiding_a_server_keeps_the_other_programs_of_its_folder(run_tool, programs):
    (programs / "redis-server").symlink_to(servers.program())
    write_script(programs / "other", "echo other")

    assert run_tool("--hide", *FIND_SERVER).stdout == "no server\n"
    assert run_tool("--hide", "other").stdout == "other\n"


def test_an_unknown_source_is_an_error(run_tool):
    done = run_tool(*FIND_SERVER, SERVER_SOURCES="brew")
    assert (done.returncode, done.stdout) == (1, "")
    assert "may list conda-forge and debian" in done.stderr
