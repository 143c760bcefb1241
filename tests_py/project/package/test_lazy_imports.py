"""The package works under `-X lazy_imports=all`, although some of its modules act when they are imported."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from distributed_consistent_cache import Cache

cache = Cache.from_url("memory://")
loaded = set(sys.modules)
double = cache.memoize(ttl=60)(lambda number: 2 * number)
print(double(21), [name for name in sys.modules.keys() - loaded if name.startswith("distributed_consistent_cache")])

import colorsys
print("colorsys" in sys.modules)
"""


@pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports are new in Python 3.15")
def test_only_the_imports_of_the_package_stay_eager():
    command = [sys.executable, "-X", "lazy_imports=all", "-c", PROGRAM]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "42 []\nFalse\n"
