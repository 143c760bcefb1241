"""Recording a release only adds to the file of surfaces."""

import json
from pathlib import Path

import pytest

from . import breaks, surface_history

FIRST = {
    "python": {"cache": {"get": "def(key, default=None)", "close": "def()"}},
    "commands": {"dccache top": {"--once": {"values": 0}}},
    "entry points": ["dccache"],
}
# It has lost a parameter, a function, a flag and an entry point.
SECOND = {
    "python": {"cache": {"get": "def(key)"}, "empty": {}},
    "commands": {"dccache top": {"--json": {"values": 0}}},
    "entry points": ["celery"],
}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A file with the first release."""
    path = tmp_path / "surface.json"
    path.write_text("{}", encoding="utf-8")
    surface_history.add("first", FIRST, path)
    return path


def test_a_new_release_leaves_the_earlier_signature_to_be_checked(path: Path) -> None:
    surface_history.add("second", SECOND, path)

    first, second = surface_history.load(path).values()
    assert first == FIRST
    variants = [release["python"]["cache"]["get"] for release in (first, second)]
    assert list(breaks.of_name(*variants)) == ["parameter default was removed"]


def test_a_release_has_its_own_names_and_the_earlier_ones(path: Path) -> None:
    surface_history.add("second", SECOND, path)

    assert surface_history.load(path)["second"] == {
        "python": {"cache": {"get": "def(key)", "close": "def()"}, "empty": {}},
        "commands": {"dccache top": {"--once": {"values": 0}, "--json": {"values": 0}}},
        "entry points": ["dccache", "celery"],
    }


def test_an_unchanged_name_is_stored_once(path: Path) -> None:
    surface_history.add("second", FIRST, path)

    assert json.loads(path.read_bytes()) == {"first": FIRST, "second": {}}


def test_recording_a_release_again_never_changes_the_file(path: Path) -> None:
    before = path.read_bytes()

    surface_history.add("first", FIRST, path)
    with pytest.raises(ValueError, match="another surface for first"):
        surface_history.add("first", SECOND, path)

    assert path.read_bytes() == before
