"""The types of the contract's fixtures `make_cache`, `reopen` and `state`."""

from collections.abc import Callable
from typing import Any, TypeAlias

from distributed_consistent_cache import Cache

MakeCache: TypeAlias = Callable[..., Cache[Any]]
State: TypeAlias = Callable[[Cache[Any]], Any]
