"""`benches/publish.py` renders the performance page and its charts from the saved output."""

import random
import shutil
import time
from xml.etree import ElementTree

import pytest

import busy
import publish
from comparison.clients import Client
from comparison.rows import Result
from comparison.setup import Setup
from publishing import bar_chart, line_chart, saved


def test_the_page_and_its_charts_agree_with_the_saved_output():
    for path, text in publish.rendered(saved.load(publish.RESULTS)).items():
        assert path.read_text(encoding="utf-8") == text, "run `python benches/publish.py render`"


def test_a_new_figure_changes_only_its_line_of_the_page():
    page = publish.DOCS / "performance.md"
    output = saved.load(publish.RESULTS)
    output.figures["Django `incr`"] = {"django-redis": 4, "django-cachex": 3, "django-vcache": 2, "this": 1}

    before = page.read_text(encoding="utf-8").splitlines()
    after = publish.rendered(output)[page].splitlines()

    assert [new for old, new in zip(before, after, strict=True) if new != old] == ["| `incr` | 1 | 2 | 3 | 4 |"]


def test_render_names_a_missing_row(tmp_path, monkeypatch):
    results = shutil.copytree(publish.RESULTS, tmp_path / "results", ignore=shutil.ignore_patterns("calls.json"))
    monkeypatch.setattr(publish, "RESULTS", results)

    with pytest.raises(SystemExit, match="lacks 'Django `get`, hot key'"):
        publish.render()


def test_saved_output_says_that_its_run_was_shortened(tmp_path):
    with Setup(scale=0.1) as setup:
        saved.save(tmp_path / "section.json", [Result("row", 1.23456, {"peer": 2.0})], setup)

    output = saved.load(tmp_path)

    assert output.figures == {"row": {"this": 1.235, "peer": 2.0}}
    assert "shortened runs" in output.conditions


def test_bars_are_proportional_to_their_figures():
    bars = [bar_chart.Bar("a < b", [1, 2], is_this=True), bar_chart.Bar("peer", [6], is_this=False)]

    chart = ElementTree.fromstring(bar_chart.draw("title", "subtitle", {"panel": bars}))

    _card, *widths = (float(rect.get("width")) for rect in chart.findall("{*}rect"))
    assert [6 * width / bar_chart.BAR_WIDTH_MAX for width in widths] == pytest.approx([1, 2, 6], abs=0.01)
    assert [text.text for text in chart.findall("{*}text")][-4:] == ["a < b", "1 + 2", "peer", "6"]


def test_lines_rise_equally_for_equal_factors():
    columns = {"low": {"this": 2}, "middle": {"this": 20}, "high": {"this": 200}}

    line = ElementTree.fromstring(line_chart.draw("title", "subtitle", columns)).find("{*}polyline")

    low, middle, high = (float(point.split(",")[1]) for point in line.get("points").split())
    assert low > middle
    assert low - middle == pytest.approx(middle - high, abs=0.2)


def test_a_busy_thread_makes_its_late_calls_and_counts_their_wait():
    run = busy.Run()
    load = busy.Load(threads=1, rate=100, seconds=1)

    busy.make_calls(Client(str, str), load, random.Random(0), time.monotonic() - 10, run)

    assert len(run.gets + run.puts) > 80
    assert min(run.gets + run.puts) >= 9000
