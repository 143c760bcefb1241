"""`distributed_consistent_cache.explain` is a deprecated alias of `_cli/explain.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import explain

warn_of_deprecated_module(__name__)
sys.modules[__name__] = explain
