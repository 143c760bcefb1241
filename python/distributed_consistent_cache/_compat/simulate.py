"""`distributed_consistent_cache.simulate` is an alias of `_cli/simulate.py`."""

import sys

from distributed_consistent_cache._cli import simulate

sys.modules[__name__] = simulate
