"""The fingerprint of a function's code: a digest of its syntax tree, and of the statements of its file that it uses.

A statement is used if it binds or fills a name that the function reads, directly or through another such statement. It
also uses the members that it reads: those of `self` or `cls` from the related classes, and others from every class of
the file. Other files are not followed, except to the functions that it has captured.

Invariant: it depends only on the text of the file, so all workers of one deploy agree, whatever their Python version,
hash seed or import order. Only without that text are bytecode and the values of globals used.
"""

from __future__ import annotations

import ast
import functools
import inspect
import os
import sys
import time
import warnings
import weakref
from contextlib import suppress
from traceback import walk_stack
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .large_stack import with_large_stack
from .names import bytecode_text, is_from_file, name_of
from .source import read_source
from .syntax import Summary, filled_by, summary_of
from .text import digest

if TYPE_CHECKING:
    from collections.abc import Iterator

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_DEFINITIONS: Final = (*_FUNCTIONS, ast.ClassDef)
_IMPORTED_AT: Final = time.time()

# By the `id` of a living code object. Equal code objects may use different constants of their module.
_known: Final[dict[int, int]] = {}


def fingerprint_of(function: Any) -> int | None:
    """Return the fingerprint, which is even. None for compiled code, and for a notebook's, whose key has its code."""
    fingerprints = [_fingerprint_of_one(each) for each in _with_captured(function)]
    return sum(number * each for number, each in enumerate(fingerprints, 1)) % 2**48 if fingerprints else None


def captured_names(function: Any) -> str:
    """Return what tells apart the closures of one definition that have different fingerprints."""
    return "".join(f" {name_of(each)}" for each in _with_captured(function)[1:])


def _with_captured(function: Any) -> list[FunctionType]:
    """Return a function and those that it has captured, as the wrapper of a decorator without `wraps` has."""
    found: list[FunctionType] = []
    function = inspect.unwrap(function)
    for each in (pending := [getattr(function, "__func__", function)]):
        if type(inner := inspect.unwrap(each)) is FunctionType and inner not in found and is_from_file(inner):
            found.append(inner)
            for cell in inner.__closure__ or ():
                with suppress(ValueError):
                    pending += [cell.cell_contents] * (type(cell.cell_contents) is FunctionType)
    return found


def _fingerprint_of_one(function: FunctionType) -> int:
    code = function.__code__
    if (known := _known.get(id(code))) is None:
        text = _text_in_source(function) or bytecode_text(function)
        known = _known[id(code)] = int(digest(text, 6), 16) & ~1
        weakref.finalize(code, _known.pop, id(code), None).atexit = False
    return known


def _text_in_source(function: FunctionType) -> str | None:
    code = function.__code__
    try:
        status = os.stat(code.co_filename)  # noqa: PTH116
    except (OSError, ValueError):
        return None

    # A deploy may have replaced the file since its import. The old code must not pass for the new.
    modules = (frame.f_globals for frame, _ in walk_stack(sys._getframe()) if frame.f_code.co_name == "<module>")
    if status.st_ctime >= _IMPORTED_AT and not any(module is function.__globals__ for module in modules):
        return None

    index = with_large_stack(lambda: _index_of(code.co_filename, (status.st_ctime_ns, status.st_size)))
    return index.text_of(code.co_firstlineno, code.co_name)


@functools.lru_cache(maxsize=32)
def _index_of(filename: str, _state: object) -> FileIndex:
    return FileIndex(read_source(filename))


class _Scope:
    """A module, class or function: the statements that bind each of its names, in order."""

    def __init__(self, outer: _Scope | None, node: Any) -> None:
        self.chain: list[_Scope] = [*outer.chain, self] if outer else [self]
        self.is_class = type(node) is ast.ClassDef
        self.name: str = getattr(node, "name", "")
        # The names of its base classes.
        self.bases = [getattr(getattr(base, "value", base), "id", "") for base in getattr(node, "bases", ())]
        self.bindings: dict[str, list[Summary]] = {".": [summary_of(node)]} if self.is_class else {}

    def bind(self, name: str, summaries: list[Summary]) -> None:
        self.bindings.setdefault(name, []).extend(summaries)
        if self.is_class and not name.startswith("."):
            self.bind(f".{name}", summaries)


_Binding: TypeAlias = tuple[_Scope, str]


class FileIndex:
    """The summaries of a file's functions and statements. It keeps no syntax tree."""

    def __init__(self, source: str) -> None:
        # By first line and name. One line may hold several lambdas.
        self._functions: dict[tuple[int, str], list[tuple[Summary, _Scope]]] = {}
        self._classes: list[_Scope] = []
        with warnings.catch_warnings(action="ignore"):
            try:
                module = ast.parse(source)
                self._add(module, _Scope(None, module))
            except (SyntaxError, ValueError, RecursionError):
                self._functions.clear()

        # By `*name`: the classes that have this member.
        self._owners: dict[str, list[_Scope]] = {}
        for scope in self._classes:
            for name in scope.bindings:
                self._owners.setdefault(name.replace(".", "*"), []).append(scope)
        self._relatives = functools.cache(self._related)
        self._described = functools.cache(self._describe)
        # The file's first function pays for this, so that the others are fast.
        for scope in {outer for each in self._classes for outer in each.chain}:
            for name in scope.bindings:
                self._described(scope, name)

    def _add(self, root: Any, scope: _Scope) -> None:
        """Add the statements of a scope, each with the conditions under which it runs."""
        pending: list[tuple[Any, list[Any]]] = [(node, []) for node in root.body[::-1]]
        while pending:
            node, conditions = pending.pop()
            for name, binder in (*_bound_by(node), *_filled_through_call(node, scope)):
                scope.bind(name, [summary_of(part) for part in (*conditions, binder)])

            if isinstance(node, (*_FUNCTIONS, ast.Lambda)):
                self._add_function(node, scope)
            children = list(ast.iter_child_nodes(node))
            if isinstance(node, _DEFINITIONS):
                inner = _Scope(scope, node)
                self._classes += [inner] * inner.is_class
                self._add(node, inner)
                children = [child for child in children if not isinstance(child, ast.stmt)]
            elif hasattr(node, "body") or hasattr(node, "cases"):
                heads = (getattr(node, field, None) for field in ("test", "iter", "subject", "pattern", "guard"))
                conditions = [*conditions, *filter(None, heads)]
            pending += [(child, conditions) for child in children[::-1] if child._fields]

    def _add_function(self, node: Any, scope: _Scope) -> None:
        summary = summary_of(node)
        line = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
        self._functions.setdefault((line, getattr(node, "name", "<lambda>")), []).append((summary, scope))
        for name in summary.assigns:
            (scope if name.startswith(".") else scope.chain[0]).bind(name, [summary])

    def _related(self, scope: _Scope) -> list[_Scope]:
        """Return the classes around a scope, their subclasses in the file, and the base classes of all."""
        found = [outer for outer in scope.chain if outer.is_class]
        for known in found:
            found += [other for other in self._classes if known.name in other.bases and other not in found]
        for known in found:
            found += [other for other in self._classes if other.name in known.bases and other not in found]
        return found

    def _used_by(self, summaries: list[Summary], home: _Scope) -> set[_Binding]:
        """Return the bindings that these parts of a scope read directly."""
        used: set[_Binding] = set()
        for read in {read for summary in summaries for read in summary.reads}:
            name = read.replace("*", ".")
            scopes = self._relatives(home) if read.startswith(".") else home.chain
            scopes = scopes if name == read else self._owners.get(read, [])
            used.update((scope, name) for scope in scopes if name in scope.bindings)
        return used

    def _describe(self, scope: _Scope, name: str) -> tuple[str, set[_Binding]]:
        """Return the text of a binding, and the bindings that it reads."""
        digests = [summary.digest for summary in scope.bindings[name]]
        # Methods may change places, but assignments may not.
        text = f"{scope.name} {name}: {' '.join(sorted(digests) if name.startswith('.') else digests)}"
        return text, self._used_by(scope.bindings[name], scope)

    def text_of(self, line: int, name: str) -> str | None:
        """Return the text that stands for a function and all that it uses, or None if the file lacks it."""
        if not (found := self._functions.get((line, name))):
            return None

        lines = [" ".join(summary.digest for summary, _ in found)]
        seen = self._used_by([summary for summary, _ in found], found[0][1])
        for binding in (pending := list(seen)):
            text, used = self._described(*binding)
            lines.append(text)
            pending += used - seen
            seen |= used
        return "\n".join(sorted(lines))


def _filled_through_call(node: Any, scope: _Scope) -> Iterator[tuple[str, ast.AST]]:
    """Like `_bound_by`, for a statement of a module whose callee or decorator fills a global, such as a registry."""
    calls = [node.value] if type(node) is ast.Expr else getattr(node, "decorator_list", ())
    for call in calls if len(scope.chain) == 1 else ():
        for callee in list(scope.bindings.get(getattr(getattr(call, "func", call), "id", ""), ())):
            yield from ((name[1:], node) for name in sorted(callee.reads) if name.startswith("+"))


def _bound_by(node: Any) -> Iterator[tuple[str, ast.AST]]:
    """Yield each name that a node binds or fills, and the node that decides its value."""
    targets: list[Any] = []
    if isinstance(node, _DEFINITIONS):
        yield node.name, node
        callees = (getattr(part, "func", part) for part in node.decorator_list)
        targets = [callee for callee in callees if getattr(callee, "attr", "") == "register"]
    elif isinstance(node, (ast.Import, ast.ImportFrom)):
        # Each name by itself, so that importing another one changes nothing.
        for alias in node.names:
            origin = ast.Constant(f"{getattr(node, 'level', '')} {getattr(node, 'module', '')} {alias.name}")
            yield alias.asname or alias.name.partition(".")[0], origin
    elif isinstance(node, (ast.Assign, ast.AnnAssign, ast.AugAssign, ast.NamedExpr, ast.For, ast.Delete)):
        targets = list(getattr(node, "targets", None) or [getattr(node, "target", None)])
    elif isinstance(node, ast.withitem):
        targets = [node.optional_vars]
    elif isinstance(node, ast.Expr):
        targets = [filled_by(node)]

    for target in targets:
        if type(target) is ast.Name:
            yield target.id, getattr(node, "iter", node)
        elif target is not None:
            targets.extend(getattr(target, "elts", None) or [getattr(target, "value", None)])
