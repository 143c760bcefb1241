"""The Python examples in README.md and docs/ run and return what their comments say, and all links resolve."""

import ast
import logging
import re
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from distributed_consistent_cache import Cache
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.paths import DOCS, ROOT

README = ROOT / "README.md"
TEST_METHODS = ROOT / "tests_py/README.md"
ARCHITECTURE = DOCS / "architecture.md"
PAGES = [README, *sorted(DOCS.rglob("*.md")), TEST_METHODS]
README_LINES_MAX = 200


def name_of(page: Path) -> str:
    """Where a page is, as links say it."""
    return page.relative_to(ROOT).as_posix()


class Block(NamedTuple):
    """One ```python block and the line on which its code begins."""

    page: Path
    line: int
    source: str


def python_blocks(text: str, page: Path = README) -> list[Block]:
    """Every ```python block of a Markdown text."""
    found = re.finditer(r"^( *)```python[^\n]*\n(.*?)^\1```", text, re.MULTILINE | re.DOTALL)
    return [Block(page, text.count("\n", 0, match.start(2)) + 1, textwrap.dedent(match[2])) for match in found]


def promised(comment: str) -> tuple[Any] | None:
    """The value in the comment `# -> value: why`, in a tuple; nothing if it is prose."""
    text = comment
    while text:
        try:
            return (ast.literal_eval(text.strip()),)
        except (SyntaxError, ValueError):
            text = text[: max(text.rfind(";"), text.rfind(":"), 0)]
    return None


class Comparing(ast.NodeTransformer):
    """Makes `expression  # -> value` a comparison, also within `with`, `try` and functions."""

    def __init__(self, lines: list[str]) -> None:
        self.lines = lines
        self.promises: list[Any] = []

    def visit_Expr(self, node: ast.Expr) -> ast.Expr:
        assert node.end_lineno is not None
        _, arrow, comment = self.lines[node.end_lineno - 1].partition("# -> ")
        value = promised(comment) if arrow else None
        if value is None:
            return node
        self.promises.append(value[0])
        arguments: list[ast.expr] = [ast.Constant(len(self.promises) - 1), ast.Constant(node.lineno), node.value]
        call = ast.Expr(ast.Call(ast.Name("__compare", ast.Load()), arguments, []))
        return ast.fix_missing_locations(ast.copy_location(call, node))


def run(block: Block, namespace: dict[str, Any]) -> int:
    """Run a block; return how many promises of the form `expression  # -> value` it kept."""
    comparing = Comparing(block.source.splitlines())
    module = comparing.visit(ast.parse(block.source))
    kept: set[int] = set()

    def compare(promise: int, line: int, result: object) -> None:
        where = f"{name_of(block.page)}, line {line + block.line - 1}"
        assert result == comparing.promises[promise], f"{where}: it returns {result!r}"
        kept.add(promise)

    # Line numbers as in the page, so that a traceback leads there.
    ast.increment_lineno(module, block.line - 1)
    namespace["__compare"] = compare
    exec(compile(module, block.page, "exec"), namespace)
    assert len(kept) == len(comparing.promises), "an example was not reached"
    return len(kept)


BLOCKS = [block for page in PAGES for block in python_blocks(page.read_text(encoding="utf-8"), page)]


# How an example names a server. The test replaces each name with a server that it started.
SERVER = re.compile(r"(?:valkey|redis)s?://[\w.:-]+|REDIS_URL")


def example(block: Block) -> Any:
    is_on_servers = SERVER.search(block.source) or "local://" in block.source
    marks = [outside.needs("server")] if is_on_servers else []
    return pytest.param(block, id=f"{name_of(block.page)}:{block.line}", marks=marks)


@pytest.mark.parametrize("block", [example(block) for block in BLOCKS])
def test_an_example_of_a_page_runs(block: Block, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    # Each example has a local server of its own, and a timeout that a busy machine does not reach.
    source = block.source.replace('"local://shop?', '"local://shop&')
    source = source.replace('"local://shop', f'"local://{tmp_path.name}?timeout={TIMEOUT_SECONDS}')
    monkeypatch.setenv("CACHE_KEY", "a secret of 16 to 64 bytes")
    monkeypatch.setenv("CACHE_PASSWORD", "change-me")
    with ExitStack() as stack:
        # An example may configure logging.
        logger = logging.getLogger("distributed_consistent_cache")
        stack.callback(logger.setLevel, logger.level)

        urls = {}
        for name in set(SERVER.findall(source)):
            server = servers.Server(*(documented_acl() if "CACHE_PASSWORD" in source else ()))
            stack.callback(server.kill)
            urls[name] = f"{server.url}?socket_timeout={TIMEOUT_SECONDS}"
        if "REDIS_URL" in urls:
            monkeypatch.setenv("REDIS_URL", urls.pop("REDIS_URL"))
        source = SERVER.sub(lambda name: urls.get(name[0], name[0]), source).replace("?zone=", "&zone=")
        namespace = {"__name__": "__main__"}
        stack.callback(close_caches, namespace)
        run(block._replace(source=source), namespace)


def documented_acl() -> list[str]:
    """The users of the configuration in docs/servers.md, as options of a server."""
    rules = re.findall(r"^user .*", (DOCS / "servers.md").read_text(encoding="utf-8"), re.MULTILINE)
    return [word for rule in rules for word in f"--{rule}".split()]


def close_caches(namespace: dict[str, Any]) -> None:
    for value in namespace.values():
        if isinstance(value, Cache):
            value.close()


GUIDES = (
    "asyncio", "deployment", "fleet", "frameworks", "invalidation", "memoize", "migrate", "monitoring", "near-cache",
    "nodes", "security", "servers", "sizing", "snapshots", "timestamps", "troubleshooting", "unit-tests", "values",
)  # fmt: skip


@pytest.mark.parametrize("page", [README, *(DOCS / f"{name}.md" for name in GUIDES)], ids=name_of)
def test_a_page_for_users_has_examples(page: Path) -> None:
    assert any(block.page == page for block in BLOCKS)


# The pages with blocks other than Python, and the tests that run those. For `make` and `pip`, see
# test_build_commands.py.
OTHER_BLOCK_TESTS = {
    "docs/failures.md": "project/docs/test_failures_page.py",
    "docs/fleet.md": "operations/commands/test_zone_commands.py",
    "docs/installation.md": "project/docs/test_how_to.py",
    "docs/production.md": "operations/deploy/test_production_page.py",
    "docs/quickstart.md": "project/docs/test_quickstart.py",
    "docs/reference/commands.md": "project/docs/test_how_to.py",
    "docs/servers.md": "project/docs/test_fleet_page.py",
    "docs/troubleshooting.md": "project/docs/test_how_to.py",
    "tests_py/README.md": "project/docs/test_build_commands.py",
}


def test_each_page_with_shell_or_configuration_blocks_has_a_test() -> None:
    other_block = re.compile(r"^ *```(?!python)\w", re.MULTILINE)
    # test_docstrings.py runs the examples of the generated parts.
    generated = re.compile(r"<!--api: .*?<!--end of api-->", re.DOTALL)
    texts = {page: generated.sub("", page.read_text(encoding="utf-8")) for page in PAGES if page != README}
    names = {name_of(page) for page, text in texts.items() if other_block.search(text)}

    assert names == OTHER_BLOCK_TESTS.keys()


def test_no_example_has_a_signing_key_that_could_be_copied() -> None:
    files = [*PAGES, *(ROOT / "examples").rglob("*.py")]
    literal = re.compile(r"""signing_key["']?\s*[=:]\s*b?["']""", re.IGNORECASE)

    assert [name_of(file) for file in files if literal.search(file.read_text(encoding="utf-8"))] == []


def test_readme_stays_short() -> None:
    assert len(README.read_text(encoding="utf-8").splitlines()) <= README_LINES_MAX


def test_the_first_example_of_the_readme_runs_unchanged_without_a_server(tmp_path: Path) -> None:
    source = python_blocks(README.read_text(encoding="utf-8"))[0].source
    assert "://" not in source

    command = [sys.executable, "-c", source]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)

    assert result.returncode == 0, result.stderr


def linked_file(cell: str) -> Path:
    """The file that a cell of the table of features links to. The link's text must name it."""
    link = re.fullmatch(r"\[(.+)\]\((.+)\)", cell.strip())
    assert link, f"not a link: {cell}"

    name, target = link.groups()
    assert target.endswith(f"/{name}")
    return ARCHITECTURE.parent / target


def test_each_feature_has_a_module_and_a_test() -> None:
    table = ARCHITECTURE.read_text(encoding="utf-8").partition("| feature | module | test |")[2]
    rows = re.findall(r"^\| (.*) \|$", table, re.MULTILINE)
    assert rows

    for row in rows:
        feature, module, test = row.split("|")
        assert linked_file(module).is_file(), feature

        test_source = linked_file(test).read_text(encoding="utf-8")
        assert "def test_" in test_source or "#[test]" in test_source, feature


def anchors(page: Path) -> set[str]:
    """What can be linked to within a page."""
    titles = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


OTHER_PAGES = [ROOT / name for name in ("CHANGELOG.md", "CONTRIBUTING.md", ".github/SECURITY.md", "python/README.md")]
OTHER_PAGES += sorted((ROOT / "src").rglob("*.md"))
OTHER_PAGES += [ROOT / "benches/README.md", ROOT / "tests_py/guarantees.md", *sorted(ROOT.glob("tests_py/*/README.md"))]


@pytest.mark.parametrize("page", [*PAGES, *OTHER_PAGES], ids=name_of)
def test_links_of_a_page_resolve(page: Path) -> None:
    text = re.sub(r"^```.*?^```|`[^`\n]*`", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if "://" in target or target.startswith("crate::"):
            continue
        file, _, anchor = target.partition("#")
        there = (page.parent / file).resolve() if file else page
        assert there.exists(), f"{name_of(page)} leads to {target}"
        assert not anchor or anchor in anchors(there), f"{name_of(page)} leads to {target}"


def test_wrong_result_in_an_example_is_detected() -> None:
    text = (
        "Text.\n\n```python\nnumbers = [1]\nsum(numbers)  # -> 1: all of it\n"
        "if numbers:\n    {2: (3, 4)}  # -> {2: (3, 4)};  so\n```\n"
    )
    assert run(python_blocks(text)[0], {}) == 2
    with pytest.raises(AssertionError, match="line 5: it returns 1"):
        run(python_blocks(text.replace("-> 1", "-> 2"))[0], {})
    with pytest.raises(AssertionError, match="line 7: it returns"):
        run(python_blocks(text.replace("-> {2", "-> {3"))[0], {})
    with pytest.raises(AssertionError, match="not reached"):
        run(python_blocks(text.replace("if numbers", "if not numbers"))[0], {})
