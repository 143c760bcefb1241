"""Formats a report as the dashboard's HTML. Text from users and servers is escaped, and never becomes markup."""

import html
from collections.abc import Mapping
from importlib import resources
from string import Template
from typing import Any

from .._base.text import escape_text
from .tables import Table, facts, headline, tables

# Tables with more columns take the full width.
_NARROW_COLUMNS_MAX = 3


def as_page(report: Mapping[str, Any], nonce: str) -> str:
    """Return the page. nonce: allows its style and script under the content security policy."""
    template = Template(resources.files(__package__).joinpath("page.html").read_text(encoding="utf-8"))
    return template.substitute(as_parts(report), nonce=nonce)


def as_parts(report: Mapping[str, Any]) -> dict[str, str]:
    """Return the HTML of the elements that change, by their id."""
    tiles = "".join(
        f'<div><dt>{_escape(name)}</dt><dd class="value">{_escape(value)}</dd>'
        f'<dd class="note">{_escape(note)}</dd></div>'
        for name, value, note in facts(report)
    )

    items = "".join(
        f'<li data-kind="{_escape(finding["kind"])}"><p>{_escape(finding["text"])}</p>'
        f'<p class="action">{_escape(finding["action"])}</p></li>'
        for finding in report["findings"]
    )
    findings = f"<ol>{items}</ol>" if items else "<p>No findings.</p>"

    main = (
        f'<section class="card" id="findings"><h2>Findings</h2>{findings}</section>'
        f'<dl class="card tiles">{tiles}</dl>{"".join(map(_table, tables(report)))}'
    )
    return {"headline": _escape(headline(report)), "main": main}


def _escape(text: str) -> str:
    return html.escape(escape_text(text))


def _row(headers: list[str], row: list[str]) -> str:
    name, *values = row
    cells = "".join(
        f'<td data-label="{_escape(header)}">{_escape(value)}</td>'
        for header, value in zip(headers[1:], values, strict=True)
    )
    return f'<tr><th scope="row">{_escape(name)}</th>{cells}</tr>'


def _table(table: Table) -> str:
    head = "".join(f'<th scope="col">{_escape(header)}</th>' for header in table.headers)
    rows = "".join(_row(table.headers, row) for row in table.rows)

    if len(table.headers) > _NARROW_COLUMNS_MAX:
        css_class = "wide"
    else:
        css_class = "half" if table.headers[0] == "key" else "narrow"

    return (
        f'<section class="card {css_class}"><h2>{_escape(table.title)}</h2>'
        f"<table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></section>"
    )
