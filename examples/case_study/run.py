"""The case study: one shop without a cache, on plain Redis and on this cache. It takes under a minute.

    pip install flask redis
    python examples/case_study/run.py               prints the table
    python examples/case_study/run.py --docs docs   also rewrites the table and the charts of docs/case-study.md

It starts its own servers, with `valkey-server` or `redis-server` from the PATH, or the one that `make demo` unpacked.
"""

import argparse
import os
import platform
import re
import secrets
import subprocess
from dataclasses import astuple
from importlib.metadata import version
from pathlib import Path

import chart
import figures
import scenario

PAGE = "case-study.md"
RESULTS = re.compile(r"(?<=<!--results-->\n).*(?=<!--end of results-->)", re.DOTALL)
QUICK_SPEEDUP = 5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--docs", type=Path, metavar="FOLDER", help=f"the folder of {PAGE}")
    parser.add_argument("--quick", action="store_true", help="shorten each phase, to check that the script works")
    arguments = parser.parse_args()
    if scenario.server_program() is None:
        parser.error("neither valkey-server nor redis-server is on the PATH: install one, or run `make demo`")
    if arguments.docs and not (arguments.docs / PAGE).is_file():
        parser.error(f"{arguments.docs} has no {PAGE}")

    timeline = scenario.Timeline()
    if arguments.quick:
        timeline = scenario.Timeline(*(seconds / QUICK_SPEEDUP for seconds in astuple(timeline)))

    # The workers inherit it.
    os.environ.setdefault("CACHE_KEY", secrets.token_hex(32))

    runs = scenario.run_all(timeline)
    results = f"{figures.table(runs, timeline)}\n\n{conditions()}"
    print(results)

    if arguments.docs:
        page = arguments.docs / PAGE
        page.write_text(RESULTS.sub(f"\n{results}\n\n", page.read_text(encoding="utf-8")), encoding="utf-8")
        draw_charts(runs, timeline, arguments.docs / "assets")


def draw_charts(runs: dict[str, scenario.Run], timeline: scenario.Timeline, folder: Path) -> None:
    for file, title, series in (
        ("case-study-queries.svg", "Database queries per second", figures.query_rates),
        ("case-study-latency.svg", "Median latency of a request, ms", figures.median_latencies_ms),
    ):
        panels = {name: series(run, timeline) for name, run in runs.items()}
        (folder / file).write_text(chart.draw(title, panels, timeline), encoding="utf-8")


def conditions() -> str:
    # Such as "Valkey server v=9.1.0 sha=..".
    name, _, server_version, *_ = subprocess.check_output([scenario.server_program(), "--version"], text=True).split()
    return (
        f"Measured in one run with {os.cpu_count()} {platform.machine()} cores, CPython {platform.python_version()}, "
        f"{name} {server_version.removeprefix('v=')}, Flask {version('flask')} and redis-py {version('redis')}."
    )


if __name__ == "__main__":
    main()
