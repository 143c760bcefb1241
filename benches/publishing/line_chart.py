"""Line charts as SVG, with a logarithmic scale. Lines differ by their dashes, so colour is never needed."""

import math
from html import escape
from typing import Final

from comparison.rows import THIS

from .bar_chart import MARGIN, WIDTH, document
from .saved import Figures

LEFT: Final = 60
RIGHT: Final = WIDTH - MARGIN
LEGEND_Y: Final = 62
TOP: Final = 84
BOTTOM: Final = 260

# These colours show on the light card and on the dark one.
STROKES: Final = (
    'stroke="#6577e0"',
    'stroke="#6577e0" stroke-dasharray="8 4"',
    'stroke="#848aa0" stroke-dasharray="2 3"',
)


def draw(title: str, subtitle: str, columns: Figures) -> str:
    """Return an SVG document with a line for each of up to three sides, through evenly spaced columns."""
    powers = [math.log10(value) for sides in columns.values() for value in sides.values()]
    lowest = math.floor(min(powers))
    highest = math.floor(max(powers)) + 1
    x_of = {name: LEFT + (RIGHT - LEFT) * (index + 0.5) / len(columns) for index, name in enumerate(columns)}

    def y_of(power: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * (power - lowest) / (highest - lowest)

    body = []
    for power in range(lowest, highest + 1):
        body.append(f'<path d="M{LEFT} {y_of(power):.1f}H{RIGHT}" stroke="#848aa0" opacity="0.3"/>')
        body.append(f'<text x="{LEFT - 6}" y="{y_of(power) + 4:.1f}" text-anchor="end">{10**power:,g}</text>')
    for name, x in x_of.items():
        body.append(f'<text x="{x:.1f}" y="{BOTTOM + 18}" text-anchor="middle">{escape(name)}</text>')

    for index, side in enumerate(next(iter(columns.values()))):
        paint = f'fill="none" stroke-width="2.5" {STROKES[index]}'
        points = " ".join(f"{x:.1f},{y_of(math.log10(columns[name][side])):.1f}" for name, x in x_of.items())
        body.append(f'<polyline points="{points}" {paint}/>')

        left = LEFT + index * (RIGHT - LEFT) // len(STROKES)
        label = "this cache" if side == THIS else side.strip("`")
        body.append(f'<path d="M{left} {LEGEND_Y}h32" {paint}/>')
        body.append(f'<text x="{left + 38}" y="{LEGEND_Y + 4}">{escape(label)}</text>')

    return document(title, subtitle, BOTTOM + 18 + MARGIN, body)
