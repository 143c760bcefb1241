"""The public surface of every release, in one file that only grows. `record.py` adds to it.

The file lists the releases from the oldest to the newest. Each has only what it added or changed, so every variant of
a signature or flag stands under the release that introduced it.
"""

import json
from pathlib import Path
from typing import Any, TypeAlias

SURFACES = Path(__file__).parent / "fixtures" / "surface.json"

# A result of `surface.record`, or a part of one.
Surface: TypeAlias = dict[str, Any]
# These sections are {module or command: {name: description}}. The others are lists of lines.
GROUPED_SECTIONS = ("python", "commands")


def load(path: Path = SURFACES) -> dict[str, Surface]:
    """Return the surface of each release. It includes the names of earlier releases."""
    surfaces = {}
    surface: Surface = {}
    for release, changes in json.loads(path.read_bytes()).items():
        surface = _with_changes(surface, changes)
        surfaces[release] = surface
    return surfaces


def add(release: str, surface: Surface, path: Path = SURFACES) -> None:
    """Append a release. Raises ValueError if it is already recorded with another surface."""
    surfaces = load(path)
    if release in surfaces:
        if _changes(surfaces[release], surface):
            raise ValueError(f"{path.name} has another surface for {release}, and is unchanged. Use a new name.")
        return

    previous = next(reversed(surfaces.values()), {})
    recorded = json.loads(path.read_bytes()) | {release: _changes(previous, surface)}
    path.write_text(json.dumps(recorded, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def _changes(previous: Surface, surface: Surface) -> Surface:
    """Return what is new or different in `surface`. Removals are left out, so that the tests still report them."""
    changes: Surface = {}
    for section, content in surface.items():
        if section in GROUPED_SECTIONS:
            changes[section] = _changed_groups(previous.get(section, {}), content)
        else:
            changes[section] = [line for line in content if line not in previous.get(section, [])]
    return {section: content for section, content in changes.items() if content}


def _changed_groups(previous: Surface, groups: Surface) -> Surface:
    changes = {}
    for group, names in groups.items():
        known = previous.get(group, {})
        changed = {name: description for name, description in names.items() if known.get(name) != description}
        # A new module counts even without names, because it must stay importable.
        if changed or group not in previous:
            changes[group] = changed
    return changes


def _with_changes(previous: Surface, changes: Surface) -> Surface:
    surface = dict(previous)
    for section, content in changes.items():
        if section in GROUPED_SECTIONS:
            groups = previous.get(section, {})
            surface[section] = groups | {group: groups.get(group, {}) | names for group, names in content.items()}
        else:
            surface[section] = previous.get(section, []) + content
    return surface
