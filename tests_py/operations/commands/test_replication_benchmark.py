"""`benches/replication.py` prints its table and draws its chart."""

import subprocess
import sys

import pytest

from support import outside
from support.paths import ROOT

BENCHMARK = ROOT / "benches" / "replication.py"


@pytest.mark.slow
@pytest.mark.parametrize("deployment", ["in-process", pytest.param("fleet", marks=outside.needs("server"))])
def test_rolling_restart_loses_every_key_of_a_single_replica(deployment, tmp_path):
    chart = tmp_path / "chart.svg"
    options = ["--only", deployment, "--replicas", "1", "--requests", "10000", "--rate", "100000", "--chart", chart]

    output = subprocess.check_output([sys.executable, BENCHMARK, *options], text=True, timeout=300)

    row = output.splitlines()[-1].split()
    assert row[:3] == ["Zipf", deployment, "1"]
    assert row[-1] == "100.0%"
    assert chart.read_text().count("<polyline") == 1
