"""`distributed_consistent_cache.demo_servers` is an alias of `_cli/demo_servers.py`."""

import sys

from distributed_consistent_cache._cli import demo_servers

sys.modules[__name__] = demo_servers
