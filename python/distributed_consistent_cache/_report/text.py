"""Formats a report for the terminal. Text from users and servers is escaped."""

import shutil
import textwrap
from collections.abc import Mapping
from typing import Any

from .._text import WIDTH, all_shown, table
from .tables import Table, facts, headline, tables


def as_text(report: Mapping[str, Any]) -> str:
    """Return the findings, the totals and the tables."""
    report = all_shown(report)
    width = max(WIDTH, shutil.get_terminal_size((120, 0)).columns)
    lines = [_wrapped("", headline(report)), "", "Findings" if report["findings"] else "No findings."]
    for number, finding in enumerate(report["findings"], 1):
        lines += [_wrapped(f"{number:>2}. ", finding["text"]), _wrapped("    -> ", finding["action"])]
    lines += ["", *(f"{name:<22} {value:>9}  ({note})" for name, value, note in facts(report))]
    for one in tables(report):
        lines += ["", one.title, _table(one, width)]
    return "\n".join(lines)


def _wrapped(lead: str, text: str) -> str:
    return textwrap.fill(text, WIDTH, initial_indent=lead, subsequent_indent=" " * len(lead), break_on_hyphens=False)


def _table(one: Table, width: int) -> str:
    """Format a table. A name that does not fit gets a line of its own, so that it can be copied."""
    others = sum(2 + max(map(len, column)) for column in list(zip(one.headers, *one.rows, strict=True))[1:])
    room = max(width - others, len(one.headers[0]))
    rows = [[name if len(name) <= room else "", *cells] for name, *cells in one.rows]
    lines = table(one.headers, rows).split("\n")
    named = [
        line if len(name) <= room else f"{name}\n{line}" for (name, *_), line in zip(one.rows, lines[2:], strict=True)
    ]
    return "\n".join([*lines[:2], *named])
