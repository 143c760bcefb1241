"""What docs/quickstart.md has the reader type is typed, and what it shows is seen.

a block of the page   ->  `$ ..`        typed into a terminal; what does not end keeps it, and the next is another
                      ->  `>>> ..`      typed into Python
                      ->  `# shop.py`   saved as that
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from support import outside
from support.helpers import wait_until
from support.paths import DOCS, ROOT
from support.servers import free_port

pytestmark = pytest.mark.slow

HAS_WHEEL = any((ROOT / "dist").glob("*.whl"))
DONE = "== done:"


class Terminal:
    """A shell, and what it says."""

    def __init__(self, shell: subprocess.Popen[str], log: Path) -> None:
        self.shell, self.log = shell, log

    def said(self, start: int = 0) -> str:
        return self.log.read_bytes()[start:].decode()

    def type(self, command: str) -> None:
        assert self.shell.stdin is not None
        self.shell.stdin.write(f"{command}\n")
        self.shell.stdin.flush()

    def run(self, command: str) -> str:
        """What a command says until it ends. It is to end well."""
        start = self.log.stat().st_size
        self.type(f'{command}\necho "\n{DONE}" $?')
        wait_until(lambda: re.search(rf"^{DONE} \d+\n", self.said(start), re.MULTILINE) is not None, seconds=150)
        output, _, code = self.said(start).rpartition(DONE)
        assert int(code) == 0, f"{command}\n{output}"
        return output.strip()


@contextmanager
def opened(folder: Path, environment: dict[str, str]) -> Iterator[Terminal]:
    """A terminal, until the end of the block; then all that runs in it is told to end."""
    log = folder / f"terminal-{len(list(folder.glob('terminal-*')))}"
    how = {"cwd": folder, "env": environment, "text": True, "start_new_session": True}
    with log.open("wb") as file:
        shell = subprocess.Popen(["bash"], stdin=subprocess.PIPE, stdout=file, stderr=file, **how)
    try:
        yield Terminal(shell, log)
    finally:
        os.killpg(shell.pid, signal.SIGTERM)
        shell.communicate(timeout=60)


class Numbers:
    """Those of the page that are others here, such as process ids: one for one."""

    def __init__(self) -> None:
        self.here: dict[str, str] = {}

    def meant(self, command: str) -> str:
        return re.sub(r"\d{4,}", lambda found: self.here.get(found[0], found[0]), command)

    def are_in(self, shown: str, output: str) -> bool:
        """Whether the output is what the page shows, where `...` stands for anything."""
        names: set[str] = set()

        def pattern(found: re.Match[str]) -> str:
            number, is_known = found[0], found[0] in names
            names.add(number)
            if number in self.here:
                return self.here[number]
            return f"(?P=n{number})" if is_known else rf"(?P<n{number}>\d+)"

        lines = re.sub(r"\d{4,}", pattern, re.escape(shown.strip()).replace(r"\.\.\.", ".*"))
        found = re.search(lines, output, re.DOTALL)
        self.here |= {name[1:]: number for name, number in found.groupdict().items()} if found else {}
        return found is not None

    def wait_for(self, shown: str, say: Callable[[], str]) -> None:
        wait_until(lambda: self.are_in(shown, say()), seconds=60)


def prepared(folder: Path, port: int) -> tuple[str, dict[str, str]]:
    """The page, for a port that is free, and what its reader has."""
    page = (DOCS / "quickstart.md").read_text(encoding="utf-8").replace(":8000", f":{port}")
    (folder / "dist").symlink_to(ROOT / "dist")
    (folder / ".curlrc").write_text("silent\nnoproxy = *\n")
    environment = os.environ | {"UVICORN_PORT": str(port), "CURL_HOME": str(folder), "TMPDIR": str(folder)}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    if HAS_WHEEL:
        environment.pop("PYTHONPATH", None)
        environment["PIP_CONSTRAINT"] = (ROOT / "tools/constraints.txt").as_uri()
        # Most installed modules are never imported.
        environment["PIP_COMPILE"] = "false"
    else:
        # The package is taken as it is installed.
        page = re.sub(r"^\$ (python3 -m venv|\. |pip install).*\n", "", page, flags=re.MULTILINE)
        (folder / "shop").mkdir()
    return page, environment


@outside.needs("server")
def test_quickstart_output_matches_the_page(tmp_path: Path) -> None:
    (page, environment), numbers, session = prepared(tmp_path, free_port()), Numbers(), ""
    with ExitStack() as open_ones:
        terminal = server = open_ones.enter_context(opened(tmp_path, environment))
        for language, text in re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
            if language == "python":
                (tmp_path / "shop" / text.split()[1]).write_text(text)
            elif language == "pycon":
                assert not re.search(r"^\.\.\. .*\n>>>", text, re.MULTILINE), "a typed block ends with an empty line"
                session += re.sub(r"\d{10,}", "...", text) + "\n"
                (tmp_path / "session").write_text(session)
                terminal.run("python -m doctest -o ELLIPSIS ../session")
            elif language == "text":
                numbers.wait_for(text, server.said)
            for command, shown in re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", text, re.MULTILINE):
                if command.startswith("uvicorn"):
                    terminal.type(command)
                    numbers.wait_for(shown, server.said)
                    terminal = open_ones.enter_context(opened(tmp_path, environment))
                else:
                    # Other workers receive an invalidation within milliseconds, sooner than a reader can type.
                    numbers.wait_for(shown, partial(terminal.run, numbers.meant(command)))
