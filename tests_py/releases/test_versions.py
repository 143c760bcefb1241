"""A release has one version, and the report tells the releases of its workers apart."""

import json
import re
import tomllib

import pytest

from distributed_consistent_cache import __version__
from distributed_consistent_cache.__main__ import main
from support import outside
from support.helpers import wait_until

from .builds import NEW, OLD, TESTS, Worker


def test_the_command_and_the_changelog_have_the_version_of_the_crate(capsys):
    version = tomllib.loads((TESTS.parent / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    with pytest.raises(SystemExit):
        main(["--version"])
    assert capsys.readouterr().out == f"dccache {version}\n"
    assert version in re.findall(r"(?m)^## (.*)", (TESTS.parent / "CHANGELOG.md").read_text(encoding="utf-8"))


@pytest.mark.fault
@outside.needs("previous release")
def test_the_report_warns_when_both_releases_share_a_cache(start_server, capsys):
    server = start_server()

    def report():
        assert main(["report", "--server", server.url, "--prefix", "dcc:", "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    with Worker(OLD, [server]) as old, Worker(NEW, [server]) as new:
        for worker in (old, new):
            worker("cache.get('key')")
        wait_until(lambda: report()["processes"] == 2)
        found = report()
        assert sorted(worker["version"] for worker in found["workers"]) == sorted(["0.9.0", __version__])
        assert found["findings"][0]["kind"] == "mixed_releases"
        read = "__import__('importlib').import_module(package.__name__ + '._report.build').read_report(cache)"
        assert old(f"{read}['calls']") == 2, "the previous release reads the new summaries"
