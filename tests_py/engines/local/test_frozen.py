"""A program that PyInstaller has packed needs no settings for this package."""

import subprocess
import sys

import pytest

from support import outside
from support.connecting import open_local

PROGRAM = """
import sys
from distributed_consistent_cache import Cache, CacheError

def double(number):
    return 2 * number

options = {"credentials": lambda: ("default", "any")} if "credentials" in sys.argv else {}
try:
    with Cache.from_url(sys.argv[1], decode="plain", timeout=20, **options) as cache:
        cache.on_event(repr)
        cache.serve()
        print(cache.set("price", 12), cache.memoize(ttl=60)(double)(21))
except CacheError as error:
    print(error)
"""


@pytest.mark.slow
@outside.needs("PyInstaller")
def test_frozen_program_uses_memory_servers_credentials_and_a_running_local_cache(start_server, tmp_path, monkeypatch):
    url = start_server().url
    monkeypatch.setenv("PYINSTALLER_CONFIG_DIR", str(tmp_path / "config"))
    (tmp_path / "shop.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "-m", "PyInstaller", "--log-level", "ERROR", "shop.py"], cwd=tmp_path, check=True)
    assert not list((tmp_path / "dist").rglob("django"))

    def run(*arguments):
        return subprocess.check_output([tmp_path / "dist/shop/shop", *arguments], text=True, timeout=120).strip()

    assert [run("memory://"), run(url), run(url, "credentials")] == ["True 42"] * 3

    refusal = run("local://shop")
    assert "frozen program" in refusal
    assert "dccache local start" in refusal

    with open_local("shop") as cache:
        assert run("local://shop") == "True 42"
        assert cache.get_value("price") == 12
