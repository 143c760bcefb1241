"""A counter is declared once, in `declared.rs`, and appears in every report."""

import inspect
import json
import re
import urllib.request
from typing import NamedTuple

import pytest

from distributed_consistent_cache import Cache, NodeStats, Stats
from support.paths import ROOT

DECLARED = ROOT / "src" / "core" / "telemetry" / "counters" / "declared.rs"
# The counters that the printed table calls by another name.
LABELS = {
    "unanswered": "quorum failures",
    "puts_refused": "puts rejected",
    "removes_refused": "removes rejected",
    "stale_answers": "stale hits",
    "fills_lost": "results not stored",
    "sets_lost": "stale sets rejected",
    "fixes": "reverse repairs",
}


class Counter(NamedTuple):
    name: str
    docstring: str
    help: str


def declared() -> list[Counter]:
    text = DECLARED.read_text(encoding="utf-8").split("macro_rules! each_counter")[1].split("pub(crate) use")[0]
    found = re.findall(r'((?: *///.*\n)+) *(\w+): "(.*)",\n', text)
    return [Counter(name, re.sub(r" *///[ ]?", "", comment).strip(), about) for comment, name, about in found]


def test_declared_counters_are_found_in_the_source() -> None:
    names = [counter.name for counter in declared()]
    assert len(names) == DECLARED.read_text(encoding="utf-8").count(': "') >= 11
    # A report lists them in this order.
    with Cache() as cache:
        keys = list(cache.stats().as_dict())
    assert [key for key in keys if key in names] == names


@pytest.mark.parametrize("counter", declared(), ids=lambda counter: counter.name)
def test_every_report_includes_the_counter(counter: Counter) -> None:
    with Cache(2, gossip_interval=None) as cache, cache.serve() as server:
        stats, metrics = cache.stats(), cache.metrics()
        with urllib.request.urlopen(f"{server.url}api/stats.json", timeout=10) as answer:
            served = json.load(answer)
    for report in (stats.as_dict(), served):
        assert report[counter.name] == getattr(stats, counter.name) == 0
        assert [node[counter.name] for node in report["nodes"]] == [0, 0]
    for told_by in (Stats, NodeStats):
        assert inspect.getdoc(getattr(told_by, counter.name)) == counter.docstring
    family = f"dcc_{counter.name}"
    assert f"# HELP {family} {counter.help}\n# TYPE {family} counter\n" in metrics
    assert f'{family}_total{{node="1"}} 0\n' in metrics
    # Of bytes there is a table of their own.
    if not counter.name.endswith("_bytes"):
        assert all(word in str(stats) for word in LABELS.get(counter.name, counter.name).replace("_", " ").split())


def test_python_lists_every_miss_reason() -> None:
    with Cache() as cache:
        stats = cache.stats()
    for told_by in (Stats, NodeStats):
        listed = " ".join((inspect.getdoc(told_by.misses_by_reason) or "").split())
        assert listed == f"Misses by reason: {', '.join(stats.misses_by_reason)}."
