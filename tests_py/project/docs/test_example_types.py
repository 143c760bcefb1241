"""`mypy --strict` and pyright accept the Python examples of the manual, and reject the usual mistakes."""

import json
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from support.paths import DOCS, ROOT
from support.sources import from_npm

PYRIGHT = "pyright@1.1.414"
BLOCK = re.compile(r"^( *)```python[^\n]*\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
# These have no types, so a project that uses them needs such an entry or their stubs.
MYPY_CONFIG = """
[mypy]
[mypy-cachetools.*,celery.*,diskcache.*,django.*,flask_session.*]
ignore_missing_imports = True
"""
PROGRAM = """
from distributed_consistent_cache import AsyncCache, Cache, CacheMapping, CacheOptions, Lock, Memoized, Namespace
from distributed_consistent_cache import CacheErorr  # wrong

options: CacheOptions = {"near": "1MiB", "default_ttl": 60}
cache = Cache.from_url("memory://", **options)
users: Namespace = cache.namespace("users")
view: CacheMapping[int] = cache.mapping()
lock: Lock = users.lock("job", 30)

def square(number: int) -> int:
    return number * number

memoized: Memoized[[int], int] = cache.memoize(ttl=60)(square)
memoized("2")  # wrong

Cache.from_url("memory://", defualt_ttl=60)  # wrong
Cache.from_url("memory://", default_ttl="soon")  # wrong
Cache.from_url("memory://", compression="gzip")  # wrong
Cache.local("shop", nodse=3)  # wrong
cache.lock("job")  # wrong

async def main() -> None:
    awaited = await AsyncCache.from_url("memory://", default_ttl=60)
    await AsyncCache.from_url("memory://", defualt_ttl=60)  # wrong
    await AsyncCache.from_url("memory://", default_ttl=[60])  # wrong
    awaited.memoize(tll=60)  # wrong
    async with awaited.lock("job", 30) as held:
        await held.extend()
"""


def write_examples(folder):
    """Write each block as a module, with the line numbers of its page."""
    for page in [ROOT / "README.md", *DOCS.rglob("*.md")]:
        text = page.read_text(encoding="utf-8")
        name = re.sub(r"\W", "_", str(page.relative_to(ROOT)))
        for number, match in enumerate(BLOCK.finditer(text)):
            padding = "\n" * text.count("\n", 0, match.start(2))
            (folder / f"{name}_{number}.py").write_text(padding + textwrap.dedent(match[2]), encoding="utf-8")


def output_of(command, folder):
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


def mypy(folder):
    (folder / "mypy.ini").write_text(MYPY_CONFIG)
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", ROOT / "target/mypy-examples", "."]
    errors = re.findall(r"^(.+?):(\d+): error: (.*)", output_of(command, folder), re.MULTILINE)
    return {(file, int(line)): message for file, line, message in errors}


def pyright(folder):
    command = ["node", from_npm(PYRIGHT) / "index.js", "--outputjson", "--pythonpath", sys.executable, "."]
    return {
        (Path(found["file"]).name, found["range"]["start"]["line"] + 1): found["message"]
        for found in json.loads(output_of(command, folder))["generalDiagnostics"]
        if found["severity"] == "error"
    }


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_checker_accepts_the_examples_and_rejects_each_mistake(check, tmp_path):
    write_examples(tmp_path)
    assert any(tmp_path.glob("docs_*.py"))
    (tmp_path / "program.py").write_text(PROGRAM)
    wrong = {("program.py", number) for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}

    errors = check(tmp_path)

    assert wrong - errors.keys() == set()
    unexpected = [f"{place}: {message}" for place, message in errors.items() if place not in wrong]
    assert not unexpected, "\n".join(unexpected)
