"""`distributed_consistent_cache.bench` is an alias of `_cli/bench.py`."""

import sys

from distributed_consistent_cache._cli import bench

sys.modules[__name__] = bench
