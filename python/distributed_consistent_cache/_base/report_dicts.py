"""Adds `as_dict` to the native reports whose fields are all plain data. The other reports define their own."""

from typing import Any

from .._core import Gauges, NodeStatus, RestoreReport, SaveReport, ServerStatus, SyncReport


def as_dict(self: object) -> dict[str, Any]:
    """Returns the fields as a dict of plain types."""
    names = (name for name in dir(self) if not name.startswith("_") and name != "as_dict")
    return {name: getattr(self, name) for name in names}


# `_core.pyi` has its type.
_REPORTS: tuple[Any, ...] = (Gauges, NodeStatus, RestoreReport, SaveReport, ServerStatus, SyncReport)
for _report in _REPORTS:
    _report.as_dict = as_dict
