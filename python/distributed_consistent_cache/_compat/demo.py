"""`distributed_consistent_cache.demo` is a deprecated alias of `_cli/demo.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import demo

warn_of_deprecated_module(__name__)
sys.modules[__name__] = demo
