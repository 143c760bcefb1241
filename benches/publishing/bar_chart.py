"""Horizontal bar charts as SVG. Bars start at zero and carry their name and value, so colour is never needed.

A chart follows the reader's light or dark scheme. It has its own background, in case the page follows another.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape
from typing import Final

from comparison.report import format_figure

# Narrow enough for a phone.
WIDTH: Final = 480
DISPLAY_SCALE: Final = 1.2
MARGIN: Final = 14
HEADER_HEIGHT: Final = 46
PANEL_TITLE_HEIGHT: Final = 28
ROW_HEIGHT: Final = 16
BAR_HEIGHT: Final = 11
BAR_LEFT: Final = 174
BAR_WIDTH_MAX: Final = 222

STYLE: Final = """<style>
text { fill: #1f2333 } .card { fill: #f5f6fb } .this { fill: #3949ab } .peer { fill: #848aa0 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6e8f2 } .card { fill: #262a38 } .this { fill: #9fb0ff } .peer { fill: #767c92 }
}
</style>"""


@dataclass(frozen=True)
class Bar:
    """One bar. Its parts are stacked, and all but the first are pale."""

    label: str
    parts: list[float]
    is_this: bool


def draw(title: str, subtitle: str, panels: dict[str, list[Bar]]) -> str:
    """Return an SVG document with the panels below each other. Each has its own scale."""
    body = []
    top = HEADER_HEIGHT
    for name, bars in panels.items():
        top += PANEL_TITLE_HEIGHT
        body.append(f'<text x="{MARGIN}" y="{top - 7}" font-weight="bold">{escape(name)}</text>')

        longest = max(sum(bar.parts) for bar in bars)
        for bar in bars:
            body += _bar(bar, top, BAR_WIDTH_MAX / longest)
            top += ROW_HEIGHT

    return document(title, subtitle, top + MARGIN, body)


def document(title: str, subtitle: str, height: int, body: list[str]) -> str:
    """Return an SVG document with these elements on a titled card."""
    size = f'width="{WIDTH * DISPLAY_SCALE:.0f}" height="{height * DISPLAY_SCALE:.0f}" viewBox="0 0 {WIDTH} {height}"'
    font = 'font-family="Helvetica, Arial, sans-serif" font-size="12"'
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" {font}>',
        f"<title>{escape(title)}</title>",
        STYLE,
        f'<rect class="card" width="{WIDTH}" height="{height}" rx="8"/>',
        f'<text x="{MARGIN}" y="24" font-size="15" font-weight="bold">{escape(title)}</text>',
        f'<text x="{MARGIN}" y="41">{escape(subtitle)}</text>',
    ]
    return "\n".join([*head, *body, "</svg>\n"])


def _bar(bar: Bar, top: int, width_per_unit: float) -> Iterator[str]:
    baseline = top + BAR_HEIGHT - 1
    yield f'<text x="{BAR_LEFT - 6}" y="{baseline}" text-anchor="end">{escape(bar.label)}</text>'

    left = float(BAR_LEFT)
    for number, part in enumerate(bar.parts):
        width = part * width_per_unit
        paint = f'class="{"this" if bar.is_this else "peer"}" opacity="{0.45 if number else 1}"'
        yield f'<rect x="{left:.1f}" y="{top}" width="{width:.1f}" height="{BAR_HEIGHT}" {paint}/>'
        left += width

    yield f'<text x="{left + 5:.1f}" y="{baseline}">{" + ".join(map(format_figure, bar.parts))}</text>'
