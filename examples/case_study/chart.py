"""Draws values over time as SVG, with one panel for each setup. All panels have the same scale."""

import math
from collections.abc import Iterator

from scenario import Timeline

WIDTH = 480
LEFT = 44
RIGHT = 466
HEADER_HEIGHT = 50
PANEL_TITLE_HEIGHT = 24
PLOT_HEIGHT = 52
AXIS_HEIGHT = 28

STYLE = """<style>
text { fill: #1f2333 } .card { fill: #f5f6fb } .phase { fill: #e1e4f0 } .bar { fill: #3949ab } path { stroke: #848aa0 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6e8f2 } .card { fill: #262a38 } .phase { fill: #383d52 } .bar { fill: #9fb0ff }
}
</style>"""


def draw(title: str, panels: dict[str, list[float]], timeline: Timeline) -> str:
    """Return an SVG document. Each panel's values are spread evenly over the timeline."""
    bottom = HEADER_HEIGHT + len(panels) * (PANEL_TITLE_HEIGHT + PLOT_HEIGHT)
    height = bottom + AXIS_HEIGHT
    size = f'width="{WIDTH * 1.2:.0f}" height="{height * 1.2:.0f}" viewBox="0 0 {WIDTH} {height}"'
    font = 'font-family="Helvetica, Arial, sans-serif" font-size="12"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" {font}>',
        f"<title>{title}</title>",
        STYLE,
        f'<rect class="card" width="{WIDTH}" height="{height}" rx="8"/>',
        f'<text x="14" y="24" font-size="15" font-weight="bold">{title}</text>',
        *_time_axis(timeline, bottom),
    ]

    limit = _round_up(max(max(values) for values in panels.values()))
    for number, (name, values) in enumerate(panels.items(), 1):
        parts += _panel(name, values, limit, baseline=HEADER_HEIGHT + number * (PANEL_TITLE_HEIGHT + PLOT_HEIGHT))
    return "\n".join([*parts, "</svg>\n"])


def _time_axis(timeline: Timeline, bottom: int) -> Iterator[str]:
    def x(seconds: float) -> float:
        return LEFT + (RIGHT - LEFT) * seconds / timeline.end

    top = HEADER_HEIGHT - 16
    phases = {"edits": (timeline.edits, timeline.edits_end), "server down": (timeline.death, timeline.restart)}
    for name, (start, end) in phases.items():
        width = x(end) - x(start)
        yield f'<rect class="phase" x="{x(start):.1f}" y="{top}" width="{width:.1f}" height="{bottom - top}"/>'
        yield f'<text x="{x((start + end) / 2):.1f}" y="{top + 14}" text-anchor="middle">{name}</text>'

    for second in range(0, math.ceil(timeline.end), 2):
        yield f'<text x="{x(second):.1f}" y="{bottom + 17}" text-anchor="middle">{second} s</text>'


def _panel(name: str, values: list[float], limit: float, baseline: int) -> Iterator[str]:
    top = baseline - PLOT_HEIGHT
    yield f'<text x="{LEFT}" y="{top - 5}" font-weight="bold">{name}</text>'
    yield f'<text x="{LEFT - 6}" y="{top + 8}" text-anchor="end">{limit:g}</text>'
    yield f'<text x="{LEFT - 6}" y="{baseline}" text-anchor="end">0</text>'
    yield f'<path d="M{LEFT} {top}V{baseline}H{RIGHT}" fill="none"/>'

    step = (RIGHT - LEFT) / len(values)
    for number, value in enumerate(values):
        height = PLOT_HEIGHT * value / limit
        corner = f'x="{LEFT + number * step:.1f}" y="{baseline - height:.1f}"'
        if value:
            yield f'<rect class="bar" {corner} width="{step - 1:.1f}" height="{height:.1f}"/>'


def _round_up(value: float) -> float:
    """Round up to one significant digit."""
    unit = 10 ** math.floor(math.log10(value))
    return math.ceil(value / unit) * unit
