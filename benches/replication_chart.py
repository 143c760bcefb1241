"""The SVG chart of `replication.py`: the hit rate before and after a failure, with one panel for each deployment."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

PANEL_WIDTH: Final = 380
HEIGHT: Final = 270

# The plot's edges within a panel.
LEFT: Final = 50
RIGHT: Final = 355
TOP: Final = 35
BOTTOM: Final = 220

# By the number of replicas. The dashes tell the lines apart without colour.
STROKES: Final = {
    1: 'stroke="#d55e00" stroke-dasharray="5 3"',
    2: 'stroke="#0072b2"',
    3: 'stroke="#009e73" stroke-dasharray="2 2"',
}


@dataclass(frozen=True)
class Line:
    """Hit rates from 0 to 1, at equal distances. The failure is in the middle."""

    deployment: str
    replicas: int
    hit_rates: list[float]


def draw(lines: list[Line], requests_after: int) -> str:
    """Return the chart as an SVG document."""
    deployments = list(dict.fromkeys(line.deployment for line in lines))
    width = PANEL_WIDTH * len(deployments)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" font-family="sans-serif">',
        "<title>Hit rate of a full cache when one of three nodes fails</title>",
        f'<rect width="{width}" height="{HEIGHT}" fill="white"/>',
    ]

    for number, deployment in enumerate(deployments):
        parts.append(f'<g transform="translate({number * PANEL_WIDTH})" font-size="12">')
        parts += _axes(f"Hit rate: {deployment}", requests_after)
        for row, line in enumerate(line for line in lines if line.deployment == deployment):
            parts += _curve(line, legend_y=BOTTOM - 12 - 17 * row)
        parts.append("</g>")

    return "\n".join([*parts, "</svg>\n"])


def _axes(title: str, requests_after: int) -> Iterator[str]:
    middle = (LEFT + RIGHT) / 2
    yield _text(middle, TOP - 15, title)

    for rate in (0, 0.25, 0.5, 0.75, 1):
        yield f'<path d="M{LEFT} {_y(rate)}H{RIGHT}" stroke="#ddd"/>'
        yield _text(LEFT - 6, _y(rate) + 4, f"{rate:.0%}", "end")

    yield f'<path d="M{middle} {TOP}V{BOTTOM}" stroke="#666"/>'
    yield _text(LEFT, BOTTOM + 17, f"-{requests_after:,}")
    yield _text(middle, BOTTOM + 17, "one of three nodes fails")
    yield _text(RIGHT, BOTTOM + 17, f"+{requests_after:,}")
    yield _text(middle, BOTTOM + 37, "requests")


def _curve(line: Line, legend_y: int) -> Iterator[str]:
    style = f'{STROKES[line.replicas]} stroke-width="2" fill="none"'
    step = (RIGHT - LEFT) / len(line.hit_rates)
    points = " ".join(f"{LEFT + (index + 0.5) * step:.1f},{_y(rate)}" for index, rate in enumerate(line.hit_rates))

    yield f'<polyline points="{points}" {style}/>'
    yield f'<path d="M{LEFT + 8} {legend_y}h24" {style}/>'
    yield _text(LEFT + 38, legend_y + 4, f"replicas={line.replicas}", "start")


def _y(rate: float) -> float:
    return round(BOTTOM - rate * (BOTTOM - TOP), 1)


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}">{text}</text>'
