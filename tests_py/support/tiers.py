"""Chooses the tests of a run that has no `-m`. `testpaths` in pyproject.toml has the folders of a plain `pytest`.

A `-m` in `addopts` would also deselect a marked test that the command names.
"""

import pytest

MARKS = ("slow", "fault", "timing")


def deselect_marked(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Without `-m`, keep a marked test only if the command names it or its file."""
    if config.option.markexpr:
        return

    selected = []
    deselected = []
    for item in items:
        if any(map(item.get_closest_marker, MARKS)) and not item.session.isinitpath(item.path):
            deselected.append(item)
        else:
            selected.append(item)

    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
