"""`distributed_consistent_cache.explain` is an alias of `_cli/explain.py`."""

import sys

from distributed_consistent_cache._cli import explain

sys.modules[__name__] = explain
