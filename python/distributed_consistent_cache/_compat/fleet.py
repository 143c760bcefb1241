"""`distributed_consistent_cache.fleet` is a deprecated alias of `_cli/fleet.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import fleet

warn_of_deprecated_module(__name__)
sys.modules[__name__] = fleet
