"""`distributed_consistent_cache.top` is a deprecated alias of `_cli/top.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import top

warn_of_deprecated_module(__name__)
sys.modules[__name__] = top
