"""`distributed_consistent_cache.status` is an alias of `_cli/status.py`."""

import sys

from distributed_consistent_cache._cli import status

sys.modules[__name__] = status
