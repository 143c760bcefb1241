"""`distributed_consistent_cache.top` is an alias of `_cli/top.py`."""

import sys

from distributed_consistent_cache._cli import top

sys.modules[__name__] = top
