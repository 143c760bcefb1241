"""Pickles a memoized function by its name. It cannot travel by value, because its cache belongs to one process."""

from __future__ import annotations

import pickle
import sys
from typing import Any


def reduce_function(function: object, module: str, qualname: str) -> str | tuple[Any, ...]:
    """Return the result of `__reduce__`. Raises PicklingError if no process can find the function by its name."""
    found = _look_up(module, qualname)
    if found is None:
        raise pickle.PicklingError(_message(module, qualname))

    # A worker of multiprocessing has the main module's functions, but one of joblib, Dask or Ray does not.
    return (find_in_main, (qualname,)) if module == "__main__" and found is function else qualname


def find_in_main(qualname: str) -> Any:
    """Return a function of the main module, or raise UnpicklingError. Pickles refer to this function."""
    function = _look_up("__main__", qualname)
    if function is None:
        raise pickle.UnpicklingError(_message("__main__", qualname))
    return function


def _look_up(module: str, qualname: str) -> Any:
    found = sys.modules.get(module)
    for name in qualname.split("."):
        found = getattr(found, name, None)
    return found


def _message(module: str, qualname: str) -> str:
    name = f"{module}.{qualname}"
    return (
        f"the memoized function {name if name.isprintable() else ascii(name)} cannot be sent to a worker by value, "
        "only by its name; it was not called. Define it and its cache at the top level of a module that the worker "
        "can import"
    )
