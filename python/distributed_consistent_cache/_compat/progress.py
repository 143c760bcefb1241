"""`distributed_consistent_cache.progress` is a deprecated alias of `_cli/progress.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import progress

warn_of_deprecated_module(__name__)
sys.modules[__name__] = progress
