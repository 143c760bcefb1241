"""`distributed_consistent_cache.remote` is a deprecated alias of `_cli/http_client.py`.

Releases gave `ask` two signatures. Importing this module makes it accept the earlier one too.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import http_client

_ask_with_arguments = http_client.ask


def _ask_with_url(url: str, path: str, say: Callable[[dict[str, Any]], int], **query: str) -> int:
    try:
        response = http_client.fetch_json(url, path, **query)
        with http_client.understood(url):
            return say(response)
    except http_client.UnreachableError as error:
        print(f"error: {error}", file=sys.stderr)
        return http_client.EXIT_UNREACHABLE


@functools.wraps(_ask_with_arguments)
def _ask(*args: Any, **kwargs: Any) -> int:
    has_url = isinstance(args[0], str) if args else "arguments" not in kwargs
    return _ask_with_url(*args, **kwargs) if has_url else _ask_with_arguments(*args, **kwargs)


http_client.ask = _ask
warn_of_deprecated_module(__name__)
sys.modules[__name__] = http_client
