"""Formats a report for the terminal. Text from users and servers is escaped."""

import shutil
import textwrap
from collections.abc import Mapping
from typing import Any

from .._base.text import WIDTH, escape_strings, table
from .tables import Table, facts, headline, tables


def as_text(report: Mapping[str, Any]) -> str:
    """Return the findings, the totals and the tables."""
    report = escape_strings(report)
    width = max(WIDTH, shutil.get_terminal_size((120, 0)).columns)

    lines = [_wrapped("", headline(report)), "", "Findings" if report["findings"] else "No findings."]
    for number, finding in enumerate(report["findings"], 1):
        lines += [_wrapped(f"{number:>2}. ", finding["text"]), _wrapped("    -> ", finding["action"])]

    lines += ["", *(f"{name:<22} {value:>9}  ({note})" for name, value, note in facts(report))]
    for section in tables(report):
        lines += ["", section.title, _table(section, width)]
    return "\n".join(lines)


def _wrapped(prefix: str, text: str) -> str:
    return textwrap.fill(
        text, WIDTH, initial_indent=prefix, subsequent_indent=" " * len(prefix), break_on_hyphens=False
    )


def _table(section: Table, width: int) -> str:
    """Format a table. A name that does not fit gets a line of its own, so that it can be copied."""
    columns = list(zip(section.headers, *section.rows, strict=True))
    values_width = sum(2 + max(map(len, column)) for column in columns[1:])
    name_width = max(width - values_width, len(section.headers[0]))

    rows = [[name if len(name) <= name_width else "", *cells] for name, *cells in section.rows]
    lines = table(section.headers, rows).split("\n")
    named = [
        line if len(name) <= name_width else f"{name}\n{line}"
        for (name, *_), line in zip(section.rows, lines[2:], strict=True)
    ]
    return "\n".join([*lines[:2], *named])
