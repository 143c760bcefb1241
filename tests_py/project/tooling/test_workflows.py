"""The workflows pin their tools, at the versions that the local checks use."""

import re

import pytest

from support.paths import ROOT

RELEASE = ".github/workflows/release.yml"


def pinned_version(file: str, name: str) -> str:
    text = (ROOT / file).read_text(encoding="utf-8")
    found = re.search(rf'^ *{name}[:= "v]+(\d+\.\d+\.\d+)', text, re.MULTILINE)
    assert found, f"{file} does not pin {name}"
    return found[1]


@pytest.mark.parametrize(
    ("variable", "file", "name"),
    [
        ("RUST", ".github/workflows/ci.yml", "RUST"),
        ("RUST", ".github/workflows/timing.yml", "RUST"),
        ("MATURIN", "tools/constraints.txt", "maturin"),
        ("CARGO_DENY", "tools/release_check.py", "CARGO_DENY_VERSION"),
    ],
)
def test_release_uses_the_tested_version_of_a_tool(variable: str, file: str, name: str) -> None:
    assert pinned_version(RELEASE, variable) == pinned_version(file, name)
