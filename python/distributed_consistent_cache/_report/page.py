"""Formats a report as the dashboard's HTML. Text from users and servers is escaped, and never becomes markup."""

import html
from collections.abc import Mapping
from importlib import resources
from string import Template
from typing import Any

from .._text import shown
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
        f'<div><dt>{_text(name)}</dt><dd class="value">{_text(value)}</dd><dd class="note">{_text(note)}</dd></div>'
        for name, value, note in facts(report)
    )
    items = "".join(
        f'<li data-kind="{_text(one["kind"])}"><p>{_text(one["text"])}</p>'
        f'<p class="action">{_text(one["action"])}</p></li>'
        for one in report["findings"]
    )
    found = f"<ol>{items}</ol>" if items else "<p>No findings.</p>"
    main = (
        f'<section class="card" id="findings"><h2>Findings</h2>{found}</section>'
        f'<dl class="card tiles">{tiles}</dl>{"".join(map(_table, tables(report)))}'
    )
    return {"headline": _text(headline(report)), "main": main}


def _text(text: str) -> str:
    return html.escape(shown(text))


def _table(table: Table) -> str:
    head = "".join(f'<th scope="col">{_text(header)}</th>' for header in table.headers)
    rows = "".join(
        f'<tr><th scope="row">{_text(name)}</th>'
        + "".join(
            f'<td data-label="{_text(header)}">{_text(cell)}</td>'
            for header, cell in zip(table.headers[1:], cells, strict=True)
        )
        + "</tr>"
        for name, *cells in table.rows
    )
    kind = "wide" if len(table.headers) > _NARROW_COLUMNS_MAX else "half" if table.headers[0] == "key" else "narrow"
    return (
        f'<section class="card {kind}"><h2>{_text(table.title)}</h2>'
        f"<table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></section>"
    )
