"""The demo does its job on real input and is readable in a log; the command line behaves like one."""

import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from distributed_consistent_cache._cli import demo_cluster, demo_servers
from support import outside

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, "-m", "distributed_consistent_cache"]

# What a reader must have been shown. Each line is printed only after it has been found true.
CLAIMS = """\
every module was a miss
every module is in the cache now
every module was a hit
every index was read back unchanged
the cache reports the node as failed
no entry is lost: every module was a hit
the other nodes took over: 3 replicas of every entry again
only the modified files were parsed again
the new indexes have the function that was added
100 late writes of the older version were all rejected
reads still return the newer version
the nodes have converged
read directly, it has the newest version of each
all 3 replicas of every module agree
every module was a hit, in its newest version
all nodes are live
nothing was evicted
no node is above its capacity
a remove with an older timestamp is rejected
get now returns (None, -1)
a late write of the removed version is rejected
the least recently used entry was evicted
an older entry that was read all along is still there
every node is full, and evicts
after a crash, the 25 last used entries are on all replicas
after a partition, the 25 last used entries are on all replicas
every text was read back unchanged
all 1,000 threads read their own writes, also after each failure
all 3 replicas have the last write of every thread
of 3,000 writes to one key, the highest timestamp won
30,000 increments of one counter add up exactly
other threads run during a long call
"""


def dccache(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, timeout=400, check=False)


def commands() -> list[str]:
    """Of all processes of this machine."""
    return subprocess.run(["ps", "-eo", "args"], capture_output=True, text=True, check=True).stdout.splitlines()


def claims_under(heading: str, output: str) -> list[str]:
    """The claims of one part of the demo, with N for each number."""
    part = output.partition(f"\n{heading}\n")[2].partition("\n\n")[0]
    return [re.sub(r"\d+(,\d+)*", "N", line) for line in part.splitlines() if line.startswith("  ok: ")]


@pytest.fixture(scope="module")
def demo() -> subprocess.CompletedProcess[str]:
    return dccache("demo")


def test_the_demo_succeeds(demo: subprocess.CompletedProcess[str]) -> None:
    assert (demo.returncode, demo.stderr) == (0, ""), demo.stdout


@pytest.mark.parametrize("claim", CLAIMS.splitlines())
def test_demo_output_contains_the_claim(claim: str, demo: subprocess.CompletedProcess[str]) -> None:
    assert f"  ok: {claim}\n" in demo.stdout


@outside.needs("server")
def test_demo_loses_no_entry_when_a_server_fails(demo: subprocess.CompletedProcess[str]) -> None:
    assert claims_under("A fleet of three servers, shared by four processes", demo.stdout) == [
        "  ok: the servers are live",
        "  ok: every module is on the servers now",
        "  ok: all N reads by the workers were hits",
        "  ok: all N writes were read back",
        "  ok: the server restarts empty and is resynced from the others",
    ]


def test_demo_prints_install_instructions_without_a_server_program(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(demo_servers, "program", lambda: None)
    demo_servers.tell({"key": (1, 1)}, tmp_path, lambda *_: pytest.fail("nothing is claimed"))
    monkeypatch.setattr(demo_servers.shutil, "which", lambda name: name == "apt")
    demo_servers.print_left_out()
    assert capsys.readouterr().out.endswith("To install one: sudo apt install redis-server\n")


@outside.needs("server")
def test_the_demo_shows_a_cluster_that_loses_a_primary(demo: subprocess.CompletedProcess[str]) -> None:
    assert claims_under("A Cluster of three shards loses a primary", demo.stdout) == [
        "  ok: the cache found all N primaries",
        "  ok: every module is in the Cluster now",
        "  ok: the replica of shard N has caught up with its primary",
        "  ok: the other shards keep answering: N reads, all hits",
        "  ok: writes to shard N resume",
        "  ok: the cache now uses the promoted replica",
        "  ok: every entry survived the failover",
    ]


def test_the_cluster_is_skipped_without_a_server_program(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(demo_cluster, "program", lambda: None)
    demo_cluster.show({"key": (1, 1)}, tmp_path, lambda *_: pytest.fail("nothing is claimed"))
    assert capsys.readouterr().out == "  Skipped: this needs valkey-server or redis-server on the PATH.\n"


def test_the_demo_counts_its_claims(demo: subprocess.CompletedProcess[str]) -> None:
    assert demo.stdout.partition("Skipped: the fleet")[0].endswith(
        f"All {demo.stdout.count('  ok: ')} checks passed.\n"
    )


def test_the_demo_works_on_a_whole_library(demo: subprocess.CompletedProcess[str]) -> None:
    files = re.search(r": ([\d,]+) source files\.", demo.stdout)
    assert files is not None
    # Some distributions package the library's own tests apart; without them there are more than 600 files.
    assert int(files[1].replace(",", "")) > 500


def test_the_demo_ends_with_a_table_of_the_nodes(demo: subprocess.CompletedProcess[str]) -> None:
    table = demo.stdout.partition("\nThe nodes\n")[2].splitlines()
    assert table[0].split() == ["node", "state", "entries", "used", "capacity", "full", "evictions"]
    assert [line.split()[:2] for line in table[2:7]] == [[str(node), "live"] for node in range(5)]


def test_a_log_of_the_demo_has_plain_short_lines(demo: subprocess.CompletedProcess[str]) -> None:
    for line in demo.stdout.splitlines():
        assert len(line) <= 80, line
        assert line.isascii(), line
        assert line.isprintable(), line


@pytest.mark.parametrize(
    "at",
    [
        "cold pass:",
        *(pytest.param(at, marks=outside.needs("server")) for at in ("is killed while", "is killed. It held")),
    ],
)
def test_ctrl_c_stops_the_demo_and_its_processes_with_one_line(at: str) -> None:
    # A test run in the background of a script inherits that Ctrl-C is ignored; the demo on a terminal does not.
    listening = (
        "import signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler);"
        # Parsing all modules takes most of a run, and this test is about its end.
        "from distributed_consistent_cache._cli import demo;"
        "modules = demo.standard_library()[::30]; demo.standard_library = lambda: modules;"
        "from distributed_consistent_cache.__main__ import main; sys.exit(main(['demo']))"
    )
    command = [sys.executable, "-c", listening]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if at in line:
                break
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=60)
    assert (process.returncode, errors) == (130, "interrupted\n")
    assert not [command for command in commands() if f"{tempfile.gettempdir()}/dccache-demo-" in command]


@pytest.mark.parametrize("arguments", [["--help"], ["demo", "--help"], ["--version"]], ids=" ".join)
def test_help_fits_the_terminal(arguments: list[str]) -> None:
    done = dccache(*arguments)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(("usage: dccache", "dccache "))
    assert max(map(len, done.stdout.splitlines())) <= 80


@pytest.mark.parametrize(
    "arguments", [[], ["unknown"], ["demo", "--unknown"]], ids=lambda given: " ".join(given) or "none"
)
def test_wrong_usage_exits_with_2(arguments: list[str]) -> None:
    done = dccache(*arguments)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("usage: dccache")
