"""What a background call takes from the request that starts it. No framework is imported.

  context variables   their values, such as a tenant. If one holds a session or a request, the caller must compute
  Django              also the language, time zone and URLconf, but not its connections
  Flask               a new application and request context, without a body, with the plain values of `g`

Invariant: the call shares no connection with the request.
"""

from __future__ import annotations

import contextlib
import contextvars
import dis
import importlib
import io
import sys
import threading
from types import CellType, CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final

from .._drivers.runner import Call
from .._runtime import django_db
from .refresh import ASGIREF_LOCAL, has_hidden_locals, is_harmless
from .resources import describe_held, is_callers_resource, is_filled, is_resource, may_hold

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

# Variables that a background call does without: those of Flask, of asgiref's threads, and of Sentry and Datadog.
_DROPPED_VARIABLES: Final = frozenset(
    {"flask.app_ctx", "flask.request_ctx"}
    | {"thread_sensitive_context", "async_single_thread_context", "deadlock_context"}
    | {"current_scope", "isolation_scope", "datadog_contextvar"}
)
# Base classes of the objects in an asgiref `Local` that each thread makes for itself.
_PER_THREAD_CLASSES: Final = frozenset({"BaseDatabaseWrapper", "BaseCache", "CurrentThreadExecutor"})


class RequestContext:
    """A copy of the caller's context."""

    def __init__(self) -> None:
        # Why the call might give another result, or use something of the request. None if it would not.
        self.obstacle: str | None = None
        self._locale: list[contextlib.AbstractContextManager[Any]] = []
        if has_hidden_locals():
            self.obstacle = "the request's state cannot be copied from this version of asgiref (3.8 or later is needed)"
            self._locale = _django_locale()
        if holder := django_db.hidden_tenant():
            self.obstacle = f"{holder} may keep its tenant in the caller's thread"

        self._variables: dict[contextvars.ContextVar[Any], Any] = {}
        for variable, value in contextvars.copy_context().items():
            if variable.name == ASGIREF_LOCAL:
                self._add_asgiref_local(variable, value)
            elif variable.name == "decimal_context":
                self._variables[variable] = value.copy()
            elif variable.name not in _DROPPED_VARIABLES and not is_harmless(variable.name):
                self._check(variable, [value])
                self._variables[variable] = _snapshot(value)

        has_app_context = getattr(sys.modules.get("flask"), "has_app_context", None)
        self._flask = _FlaskContext() if has_app_context is not None and has_app_context() else None

    def _add_asgiref_local(self, variable: contextvars.ContextVar[Any], storage: Any) -> None:
        values = getattr(storage, "data", storage).values()
        classes = {base.__name__ for value in values for base in type(value).__mro__}
        is_own = getattr(storage, "thread_id", None) in (None, threading.get_ident())
        if is_own and classes.isdisjoint(_PER_THREAD_CLASSES):
            # A catalog of translations is too large to search for each call.
            if "NullTranslations" not in classes:
                self._check(variable, values)
            self._variables[variable] = _snapshot(storage)

    def _check(self, variable: contextvars.ContextVar[Any], values: Iterable[Any]) -> None:
        if self.obstacle is None and (resource := describe_held(values, is_callers_resource)):
            self.obstacle = f"the context variable {variable.name!r} holds {resource}"

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Fill the empty context of a background call."""
        for variable, value in self._variables.items():
            # Newer versions of asgiref show the data only to the thread that it is tagged with.
            is_tagged = variable.name == ASGIREF_LOCAL and hasattr(value, "thread_id")
            variable.set(type(value)(threading.get_ident(), value.data) if is_tagged else value)

        with contextlib.ExitStack() as stack:
            for override in self._locale:
                stack.enter_context(override)
            if self._flask is not None:
                stack.enter_context(self._flask.entered())
            yield

    def describe_missing(self, error: Exception) -> str | None:
        """Name what was left out, such as `g.db`, if a call has failed because it needs that."""
        if self._flask is not None and isinstance(error, AttributeError) and error.name in self._flask.left_out:
            return f"g.{error.name}"
        return None


def _django_locale() -> list[contextlib.AbstractContextManager[Any]]:
    """Return context managers that activate the caller's language and time zone."""
    if not django_db.is_used():
        return []

    # An import statement would make PyInstaller pack Django into programs that do not use it.
    timezone = importlib.import_module("django.utils.timezone")
    translation = importlib.import_module("django.utils.translation")

    return [translation.override(translation.get_language()), timezone.override(timezone.get_current_timezone())]


class _FlaskContext:
    def __init__(self) -> None:
        flask = sys.modules["flask"]
        self._app = flask.current_app._get_current_object()

        values = vars(flask.g)
        self.left_out = {name for name, value in values.items() if may_hold([value], is_resource)}
        self._globals = {name: _snapshot(value) for name, value in values.items() if name not in self.left_out}

        environ = flask.request.environ if flask.has_request_context() else {}
        self._environ: dict[str, Any] = {name: value for name, value in environ.items() if isinstance(value, str)}

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Push new contexts. At their end, the app's teardown functions close its sessions."""
        environ = self._environ | {"wsgi.input": io.BytesIO(), "wsgi.errors": sys.stderr}
        with self._app.request_context(environ) if self._environ else self._app.app_context():
            vars(sys.modules["flask"].g).update(self._globals)
            yield


def _snapshot(value: Any) -> Any:
    return value.copy() if type(value) in (list, dict, set) else value


def detached(factory: Callable[[], Any]) -> Callable[[], Any]:
    """Return a factory that computes the same key when its caller has moved on, as to the next turn of a loop."""
    if isinstance(factory, Call):
        keywords = {name: _snapshot(value) for name, value in factory.keywords.items()}
        return Call(factory.func, *map(_snapshot, factory.args), **keywords)

    functions = _captured_functions(factory)
    cells: dict[int, CellType] = {}
    assigned: set[int] = set()
    for function in functions:
        names = _assigned_names(function.__code__)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            cells[id(cell)] = cell
            if name in names or not is_filled(cell):
                assigned.add(id(cell))

    # A variable that is assigned with `nonlocal` stays shared.
    new_cells = {key: CellType(cell.cell_contents) for key, cell in cells.items() if key not in assigned}
    copies = {id(function): _with_cells(function, new_cells) for function in functions}
    for cell in new_cells.values():
        cell.cell_contents = copies.get(id(cell.cell_contents), cell.cell_contents)
    return copies.get(id(factory), factory)


def _captured_functions(factory: object) -> set[FunctionType]:
    """Return a closure, and the closures that it has captured at any depth."""
    found: set[FunctionType] = set()
    pending = [factory]
    while pending:
        held = pending.pop()
        if type(held) is FunctionType and held.__closure__ and held not in found:
            found.add(held)
            pending.extend(cell.cell_contents for cell in held.__closure__ if is_filled(cell))
    return found


def _assigned_names(code: CodeType) -> set[str]:
    """Return the captured variables that this code, or code nested in it, assigns or deletes."""
    own = {step.argval for step in dis.get_instructions(code) if step.opname in {"STORE_DEREF", "DELETE_DEREF"}}
    nested = (_assigned_names(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return own.union(*nested).intersection(code.co_freevars)


def _with_cells(function: FunctionType, new_cells: dict[int, CellType]) -> FunctionType:
    cells = tuple(new_cells.get(id(cell), cell) for cell in function.__closure__ or ())
    copy = FunctionType(function.__code__, function.__globals__, function.__name__, function.__defaults__, cells)
    copy.__kwdefaults__ = function.__kwdefaults__
    copy.__dict__ = function.__dict__
    return copy
