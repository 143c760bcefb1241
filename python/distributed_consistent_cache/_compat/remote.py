"""`distributed_consistent_cache.remote` is an alias of `_cli/http_client.py`."""

import sys

from distributed_consistent_cache._cli import http_client

sys.modules[__name__] = http_client
