"""`distributed_consistent_cache.metrics` is a deprecated alias of `_cli/metrics.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import metrics

warn_of_deprecated_module(__name__)
sys.modules[__name__] = metrics
