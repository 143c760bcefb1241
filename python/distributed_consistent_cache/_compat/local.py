"""`distributed_consistent_cache.local` is an alias of `_cli/local.py`."""

import sys

from distributed_consistent_cache._cli import local

sys.modules[__name__] = local
