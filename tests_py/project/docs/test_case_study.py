"""The script of the case study runs each setup, and rewrites its page and charts."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from support import outside, servers
from support.paths import DOCS, EXAMPLES

SCRIPT = EXAMPLES / "case_study" / "run.py"


def without_results(page: str) -> str:
    return re.sub(r"<!--results-->.*<!--end of results-->", "", page, flags=re.DOTALL)


@pytest.mark.slow
@outside.needs("server")
@outside.needs("flask_caching")
@outside.needs("django_redis")
def test_script_rewrites_the_table_and_the_charts_of_the_page(tmp_path: Path) -> None:
    published = (DOCS / "case-study.md").read_text(encoding="utf-8")
    shutil.copy(DOCS / "case-study.md", tmp_path)
    (tmp_path / "assets").mkdir()
    (tmp_path / "valkey-server").symlink_to(shutil.which(servers.program()))
    environment = os.environ | {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}

    command = [sys.executable, SCRIPT, "--quick", "--docs", tmp_path]
    output = subprocess.check_output(command, env=environment, text=True, timeout=300)

    page = (tmp_path / "case-study.md").read_text(encoding="utf-8")
    assert output in page
    assert without_results(page) == without_results(published)
    assert "| Whole run: failed requests | 0 | 0 | 0 | 0 |" in output
    # The first column has no cache.
    assert "| Whole run: stale pages | 0 |" in output

    charts = re.findall(r"\((assets/.*\.svg)\)", page)
    assert len(charts) == 2
    for chart in charts:
        assert ElementTree.parse(tmp_path / chart).findall(".//*[@class='bar']")
