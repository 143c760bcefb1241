"""The saved output of the benchmarks: one JSON file for each section, so that each can be measured alone."""

import dataclasses
import json
import os
import platform
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from comparison.rows import THIS, Result
from comparison.setup import Setup

# By the name of the row, and then of the side.
Figures: TypeAlias = dict[str, dict[str, float]]


@dataclass(frozen=True)
class Saved:
    """Figures, and the hardware and software that they were measured with."""

    conditions: list[str]
    figures: Figures


def save(path: Path, results: Iterable[Result], setup: Setup) -> None:
    """Write the results of one section, with four significant digits."""
    conditions = [f"{os.cpu_count()} {platform.machine()} cores", *setup.software()]
    if setup.scale < 1:
        conditions.append("shortened runs")

    figures = {
        result.name: {side: float(f"{value:.4g}") for side, value in {THIS: result.this, **result.others}.items()}
        for result in results
    }
    text = json.dumps(dataclasses.asdict(Saved(conditions, figures)), indent=1, ensure_ascii=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n", encoding="utf-8")


def rows_under(figures: Figures, prefix: str) -> Figures:
    """Return the rows with this prefix, by the rest of their names."""
    return {name.removeprefix(prefix): sides for name, sides in figures.items() if name.startswith(prefix)}


def load(folder: Path) -> Saved:
    """Read all sections."""
    sections = [Saved(**json.loads(path.read_text(encoding="utf-8"))) for path in sorted(folder.glob("*.json"))]
    conditions = dict.fromkeys(condition for section in sections for condition in section.conditions)
    figures = {name: sides for section in sections for name, sides in section.figures.items()}
    return Saved(list(conditions), figures)
