"""A temporary folder of its own for each test: the servers that are started in it end with it."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def temporary(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """What TMPDIR names, here and in programs that are started."""
    # That of pytest is for all tests, and made at its first use.
    tmp_path_factory.getbasetemp()
    folder = Path(tempfile.mkdtemp(prefix="dcc-", dir="/tmp"))
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", None)
    yield folder
    # A supervisor whose folder is gone ends its servers. During a slow deletion, it would create files again.
    shutil.rmtree(folder.rename(f"{folder}-deleted"))
