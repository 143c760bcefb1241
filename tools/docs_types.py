"""A griffe extension that prepares the native module's stubs for the API reference.

@overload def get(..)            ->   one `get`, with the signature of its usual overload
def __new__(cls, nodes: _Int)    ->   the signature of the class:  Cache(nodes: Int)
ttl: seconds until expiry        ->   `ttl`: seconds until expiry
>>> cache.get("user:1")          ->   a code block; so does a diagram like this one
"""

import re
from typing import Any

from griffe import Class, Expr, ExprName, Extension, Function, Module, Object


class Types(Extension):
    """Shows private aliases under their documented names: `_Seconds` becomes Seconds."""

    def on_class_members(self, *, cls: Class, **_: Any) -> None:
        """Keep one member per method, in source order."""
        members = {name: usual(overloads) for name, overloads in cls.overloads.items() if overloads} | cls.members
        if "__new__" in members:
            members["__init__"] = members.pop("__new__")
            members["__init__"].name = "__init__"
        cls.members = dict(sorted(members.items(), key=lambda member: member[1].lineno or 0))

    def on_package(self, *, pkg: Module, **_: Any) -> None:
        """Process the loaded package."""
        prepare(pkg)


def usual(overloads: list[Function]) -> Function:
    """The first overload that is not only for coroutine functions or untyped ones, with the method's docstring."""
    first = overloads[0]
    shown = next(
        (overload for overload in overloads if not re.search(r"Coroutine|Memoized\[.*Any", str(overload.returns))),
        first,
    )
    shown.docstring = first.docstring
    return shown


def prepare(subject: Object) -> None:
    """Rewrite the docstring and annotations of an object and its members."""
    made = subject.members.get("__init__", subject)
    parameters = list(made.parameters) if isinstance(made, Function) else []
    if isinstance(subject, Function):
        for annotation in [subject.returns, *(parameter.annotation for parameter in parameters)]:
            for part in annotation.iterate() if isinstance(annotation, Expr) else ():
                if isinstance(part, ExprName):
                    part.name = part.name.lstrip("_")
    if subject.docstring:
        paragraphs = subject.docstring.value.split("\n\n")
        names = "|".join(parameter.name for parameter in parameters)
        subject.docstring.value = "\n\n".join(markdown(paragraph, names) for paragraph in paragraphs)
    for member in subject.members.values():
        if not member.is_alias:
            prepare(member)


def markdown(paragraph: str, names: str) -> str:
    """A paragraph of a docstring, with these argument names formatted as code."""
    if paragraph.startswith(">>>"):
        return f"```pycon\n{paragraph}\n```"
    if re.search(r"\S {2,}\S", paragraph):
        return f"```text\n{paragraph}\n```"
    return re.sub(rf"\b({names})(?=(, \w+)*: )", r"`\1`", paragraph) if names else paragraph
