"""`distributed_consistent_cache.snapshot` is a deprecated alias of `_cli/snapshot.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import snapshot

warn_of_deprecated_module(__name__)
sys.modules[__name__] = snapshot
