"""`distributed_consistent_cache.snapshot` is an alias of `_cli/snapshot.py`."""

import sys

from distributed_consistent_cache._cli import snapshot

sys.modules[__name__] = snapshot
