"""`distributed_consistent_cache.demo` is an alias of `_cli/demo.py`."""

import sys

from distributed_consistent_cache._cli import demo

sys.modules[__name__] = demo
