"""Digests of syntax trees, for `fingerprints.py`.

Invariant: comments, docstrings, positions, the `memoize` line and the version of Python do not affect a digest.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .text import digest

if TYPE_CHECKING:
    from collections.abc import Iterator

_SCOPES: Final = frozenset(
    {ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp}
)
# These do not affect a result, or exist only in some versions of Python.
_IGNORED_FIELDS: Final = frozenset({"ctx", "kind", "returns", "type_comment", "type_params", "is_lazy"})
# A statement that calls one of these methods counts as an assignment to its object.
_FILLS: Final = frozenset({"add", "append", "extend", "insert", "pop", "register", "remove", "setdefault", "update"})


class Summary(NamedTuple):
    """What a part of a file is, and which names it shares with the rest.

    `name` is a variable, and `+name` one that it only fills. `.name` is a member of `self`, `*name` one of any other
    object, and `.` alone stands for all of `self`.
    """

    digest: str
    reads: frozenset[str]
    # The globals and the members of `self` that it assigns.
    assigns: frozenset[str] = frozenset()


def summary_of(root: Any) -> Summary:
    """Return the summary of a node, which keeps it."""
    if (known := getattr(root, "summary", None)) is None:
        known = root.summary = _summarize(root)
    return known


def _summarize(root: Any) -> Summary:
    words: list[str] = []
    read: set[str] = set()
    bound: set[str] = set()
    assigns: set[str] = set()
    pending: list[Any] = [root]
    while pending:
        node = pending.pop()
        cls = type(node)
        if cls is list:
            words.append(str(len(node)))
            pending += node
        elif not isinstance(node, ast.AST):
            words.append(hex(node) if cls is int else ascii(node))
        elif node is not root and (cls in _SCOPES or cls is ast.ClassDef):
            inner = summary_of(node)
            words.append(inner.digest)
            read |= inner.reads
            assigns |= inner.assigns
            bound.add(getattr(node, "name", ""))
        else:
            _note_names(node, read, bound, assigns)
            fields = dict(_fields(node))
            words.append(f"{cls.__name__}{list(fields)}")
            pending += fields.values()

    if type(root) in _SCOPES:
        read -= {prefix + name for name in bound - assigns for prefix in ("", "+")}
        read.update(name for part in _evaluated_outside(root) for name in summary_of(part).reads)
    return Summary(digest(" ".join(words)), frozenset(read), frozenset(assigns))


def _note_names(node: Any, read: set[str], bound: set[str], assigns: set[str]) -> None:
    cls = type(node)
    if cls is ast.Name and type(node.ctx) is not ast.Load:
        bound.add(node.id)
    elif cls is ast.Name:
        read.add(getattr(node, "read_as", "." if node.id in {"self", "cls"} else node.id))
    elif cls is ast.Attribute and _is_own_object(node.value):
        (read if type(node.ctx) is ast.Load else assigns).add(f".{node.attr}")
        node.value.read_as = ""
    elif cls is ast.Attribute and type(node.ctx) is ast.Load:
        read.add(f"*{node.attr}")
    elif type(filled := filled_by(node)) is ast.Name:
        vars(filled)["read_as"] = f"+{filled.id}"
    elif cls is ast.arg:
        bound.add(node.arg)
    elif cls is ast.Global or cls is ast.Nonlocal:
        assigns.update(node.names)


def filled_by(node: Any) -> Any:
    """Return the object that a node changes in place, such as `a` of `a[1] = 2` or of `a.append(2)`, or None."""
    if type(node) is ast.Expr and getattr(callee := getattr(node.value, "func", None), "attr", "") in _FILLS:
        return getattr(callee, "value", None)
    return node.value if type(node) in {ast.Subscript, ast.Attribute} and type(node.ctx) is ast.Store else None


def _is_own_object(node: Any) -> bool:
    """Return whether a node is `self`, `cls`, `super()`, `type(self)` or `self.__class__`."""
    if type(node) is ast.Call:
        return getattr(node.func, "id", "") in {"super", "type"}
    return getattr(node, "id", "") in {"self", "cls"} or getattr(node, "attr", "") == "__class__"


def _evaluated_outside(scope: Any) -> list[Any]:
    if hasattr(scope, "generators"):
        return [scope.generators[0].iter]
    return [*filter(None, (*scope.args.defaults, *scope.args.kw_defaults)), *_decorators(scope)]


def _decorators(node: Any) -> list[Any]:
    # A new `ttl` or `tags` is no new code.
    callees = ((part, getattr(part, "func", part)) for part in getattr(node, "decorator_list", ()))
    return [part for part, callee in callees if getattr(callee, "attr", getattr(callee, "id", "")) != "memoize"]


def _fields(node: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields that matter, in a form that is the same in every version of Python."""
    cls = type(node)
    for name in cls._fields:
        value = getattr(node, name, None)
        if name in _IGNORED_FIELDS or (cls is ast.arg and name == "annotation"):
            continue

        if name == "body" and type(value) is list:
            value = [part for part in value if not (type(part) is ast.Expr and type(part.value) is ast.Constant)]
        elif name == "decorator_list":
            value = _decorators(node)
        elif cls is ast.JoinedStr:
            value = _joined(node.values)

        if value is not None and (type(value) is not list or value):
            yield name, value


def _joined(parts: list[Any]) -> list[Any]:
    """Join the adjacent texts of an f-string, which versions of Python split differently."""
    joined: list[Any] = [""]
    for part in parts:
        if type(part) is ast.Constant:
            joined[-1] += part.value
        else:
            joined += [part, ""]
    return joined
