"""Decides whether a refresh may run in the background, after the request that triggered it has ended.

It may not if the factory could use something of that request: a session or connection among its arguments or globals,
or the context variables in which frameworks keep their request, tenant and language. The calling request then refreshes
the value itself. With `soft_timeout` or `background=True`, request_context.py takes such variables along instead.
"""

from __future__ import annotations

import contextvars
import functools
import sys
from typing import TYPE_CHECKING, Any, Final

from .._drivers.runner import Call
from .._keys.opaque import is_compiled_closure
from .global_connections import describe_connection
from .resources import describe_held, is_callers_resource

if TYPE_CHECKING:
    from collections.abc import Callable

# The name of the module, and of the context variables in which it keeps Django's language and time zone.
ASGIREF_LOCAL: Final = "asgiref.local"
# Context variables that hold nothing of a request: those of decimal, OpenTelemetry, warnings and sniffio.
_HARMLESS_VARIABLES: Final = frozenset(
    ("decimal_context", "current_context", "_warnings_context", "current_async_library_cvar")
)
# The names of this package's variables, which are harmless too, start with this.
_OWN_PREFIX: Final = "dcc_"


def may_outlive_request(factory: Callable[..., Any]) -> bool:
    """Return whether a factory may be called later, in an empty context."""
    has_state = has_hidden_locals() or not all(is_harmless(variable.name) for variable in contextvars.copy_context())
    return not has_state and describe_resource(factory) is None


def is_harmless(name: str) -> bool:
    """Return whether the context variable with this name holds nothing of a request."""
    return name in _HARMLESS_VARIABLES or name.startswith(_OWN_PREFIX)


def has_hidden_locals() -> bool:
    """Return whether asgiref keeps the state of a request where it cannot be seen, as it does before 3.8."""
    local_class = getattr(sys.modules.get(ASGIREF_LOCAL), "Local", None)
    return local_class is not None and not _uses_known_variable(local_class)


@functools.cache
def _uses_known_variable(local_class: type) -> bool:
    context = contextvars.Context()
    context.run(setattr, local_class(), "probe", True)
    return any(variable.name == ASGIREF_LOCAL for variable in context)


def describe_resource(factory: Callable[..., Any]) -> str | None:
    """Name a session, a connection or a request that a factory may use, or return None."""
    return describe_held(objects_of_call(factory), _may_belong_to_caller) or describe_connection(factory)


def _may_belong_to_caller(held: object) -> bool:
    # A compiled closure's variables cannot be searched for resources, or copied before the caller changes them.
    return is_compiled_closure(held) or is_callers_resource(held)


def objects_of_call(factory: Callable[..., Any]) -> list[Any]:
    """Return what a factory holds of its caller."""
    # A memoized function's own closure was made when it was defined. Only its arguments belong to the request.
    return [*factory.args, *factory.keywords.values()] if isinstance(factory, Call) else [factory]
