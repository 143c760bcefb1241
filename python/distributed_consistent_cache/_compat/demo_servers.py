"""`distributed_consistent_cache.demo_servers` is a deprecated alias of `_cli/demo_servers.py`."""

import sys

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import demo_servers

warn_of_deprecated_module(__name__)
sys.modules[__name__] = demo_servers
