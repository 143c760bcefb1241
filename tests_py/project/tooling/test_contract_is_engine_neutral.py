"""What every engine promises is tested in `contract/` without a word that only one of them knows."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from support.paths import TESTS

CONTRACT = TESTS / "contract"
FILES = [*sorted(CONTRACT.glob("*.py")), TESTS / "stress/test_threads_on_every_engine.py"]

# What there is for nodes in this process only.
ARGUMENTS = {"nodes", "node_capacity", "gossip_interval"}
MEMBERS = {
    *("node", "nodes", "owners", "partitions", "fail_node", "recover_node", "add_node", "remove_node"),
    *("cut", "heal", "gossip", "load", "restored", "advise"),
}
HELPERS = {"support.helpers.state", "support.helpers.copies", "support.helpers.owners_hold"}
MADE = "Cache(..)"


def words_of_one_engine(source: str) -> Iterator[tuple[int, str]]:
    """Each with its line: in names of arguments and members, and in all text."""
    for part in ast.walk(ast.parse(source)):
        found: list[str] = []
        match part:
            case ast.keyword(arg=str(name)) | ast.Attribute(attr=name):
                found = [name]
            case ast.Constant(value=str(text)):
                found = re.findall(r"\w+", text)
            case ast.ImportFrom(module=str(module)):
                found = [f"{module}.{name.name}" for name in part.names]
            # The fixtures make caches, whatever their values are.
            case ast.Call(func=ast.Name(id="Cache") | ast.Subscript(value=ast.Name(id="Cache"))):
                found = [MADE]
        yield from ((part.lineno, word) for word in found if word in ARGUMENTS | MEMBERS | HELPERS | {MADE})


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_contract_tests_use_no_engine_specific_name(path: Path) -> None:
    found = [f"{path.name}:{line}: {word}" for line, word in words_of_one_engine(path.read_text(encoding="utf-8"))]
    assert found == [], "it is for `embedded/`, or for a fixture of `support/engines.py`"


@pytest.mark.parametrize(
    "source",
    [
        "Cache(3)",
        "Cache[int]()",
        "cache.fail_node(0)",
        "make_cache(node_capacity=1)",
        "match='the node is down'",
        "from support.helpers import copies, state",
    ],
)
def test_engine_specific_name_is_detected(source: str) -> None:
    assert list(words_of_one_engine(source))


def test_engine_specific_names_exist_on_cache() -> None:
    assert set(dir(Cache)) >= MEMBERS
    assert all(name in (Cache.__doc__ or "") for name in ARGUMENTS)
