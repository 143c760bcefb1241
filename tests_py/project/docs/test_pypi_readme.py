"""`tools/pypi_readme.py` gives the published README links and pictures that work outside the repository."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from support.paths import ROOT

GITHUB = {"GITHUB_SERVER_URL": "https://git.example", "GITHUB_REPOSITORY": "owner/name", "GITHUB_SHA": "abc"}
URL = "https://git.example/owner/name"


def rewritten(folder: Path) -> str:
    command = [sys.executable, ROOT / "tools/pypi_readme.py"]
    subprocess.run(command, cwd=folder, env=os.environ | GITHUB, timeout=100, check=True)
    return (folder / "README.md").read_text(encoding="utf-8")


def test_no_link_of_the_readme_stays_relative(tmp_path: Path) -> None:
    shutil.copy(ROOT / "README.md", tmp_path)

    targets = re.findall(r"\]\((.*?)\)", rewritten(tmp_path))

    assert f"{URL}/blob/abc/LICENSE" in targets
    assert f"{URL}/raw/abc/docs/dashboard-overview.png" in targets
    assert [target for target in targets if not target.startswith("https://")] == []


def test_code_anchors_and_absolute_links_are_unchanged(tmp_path: Path) -> None:
    kept = "`calls[0](x)` [up](#top) [site](https://site.example)\n```python\ncalls[0](x)\n```\n"
    (tmp_path / "README.md").write_text(f"{kept}[`get`](a.md#get)", encoding="utf-8")

    assert rewritten(tmp_path) == f"{kept}[`get`]({URL}/blob/abc/a.md#get)"
