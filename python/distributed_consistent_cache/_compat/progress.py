"""`distributed_consistent_cache.progress` is an alias of `_cli/progress.py`."""

import sys

from distributed_consistent_cache._cli import progress

sys.modules[__name__] = progress
