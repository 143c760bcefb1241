"""`distributed_consistent_cache.metrics` is an alias of `_cli/metrics.py`."""

import sys

from distributed_consistent_cache._cli import metrics

sys.modules[__name__] = metrics
