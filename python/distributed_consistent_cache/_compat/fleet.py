"""`distributed_consistent_cache.fleet` is an alias of `_cli/fleet.py`."""

import sys

from distributed_consistent_cache._cli import fleet

sys.modules[__name__] = fleet
