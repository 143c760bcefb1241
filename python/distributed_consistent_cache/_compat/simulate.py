"""`distributed_consistent_cache.simulate` is a deprecated alias of `_cli/simulate.py`.

Releases gave `summary` two signatures. Importing this module makes it accept the earlier one, without `what`, too.
"""

import functools
import sys
from typing import Any

from distributed_consistent_cache._base.hints import warn_of_deprecated_module
from distributed_consistent_cache._cli import simulate

_summary_of_run = simulate.summary


@functools.wraps(_summary_of_run)
def _summary(*args: Any, **kwargs: Any) -> str:
    if len(args) + len(kwargs) == 2:
        # `what` only selects the labels: those of a simulation of nodes.
        args = (simulate.Run(first_seed=0, seeds=0), *args)
    return _summary_of_run(*args, **kwargs)


simulate.summary = _summary
warn_of_deprecated_module(__name__)
sys.modules[__name__] = simulate
