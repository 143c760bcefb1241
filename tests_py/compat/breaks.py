"""The rules of compatibility: given a released description and the current one, list what would break a program."""

import ast
from typing import NamedTuple


class _Parameter(NamedTuple):
    position: int | None
    by_keyword: bool
    default: str | None


def _parse(description):
    """Return the named parameters of `def(..)`, and which of `*args` and `**kwargs` it takes."""
    arguments = ast.parse(f"def f{description[description.index('(') :]}: pass").body[0].args
    positional = arguments.posonlyargs + arguments.args
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults + arguments.kw_defaults
    parameters = {}
    for index, (argument, default) in enumerate(zip(positional + arguments.kwonlyargs, defaults, strict=True)):
        position = index if index < len(positional) else None
        by_keyword = index >= len(arguments.posonlyargs)
        parameters[argument.arg] = _Parameter(position, by_keyword, default and ast.unparse(default))
    variadic = {"*args": arguments.vararg, "**kwargs": arguments.kwarg}
    return parameters, {name for name, argument in variadic.items() if argument}


def of_name(released, current):
    """Yield the breaks between two results of `surface.describe`."""
    if current is None:
        yield "was removed"
    elif released == "callable":
        if current == "attribute":
            yield "is no longer callable"
    elif (kind := released.partition("(")[0]) != current.partition("(")[0]:
        yield f"was {released} and is now {current}"
    elif kind == "class":
        before, now = (set(text[len("class(") : -1].split(", ")) - {""} for text in (released, current))
        yield from (f"no longer inherits from {base}" for base in sorted(before - now))
    elif kind != "attribute":
        yield from _of_signature(released, current)


def _of_signature(released, current):
    (before, variadic_before), (now, variadic_now) = _parse(released), _parse(current)
    yield from (f"no longer takes {name}" for name in sorted(variadic_before - variadic_now))
    by_position = {parameter.position: name for name, parameter in now.items()}
    for name, old in before.items():
        # A positional-only parameter may be renamed.
        new = now.pop(name if old.by_keyword else by_position.get(old.position), None)
        if new is None:
            yield f"parameter {name} was removed"
        elif old.position not in (None, new.position):
            yield f"parameter {name} is no longer at position {old.position + 1}"
        elif old.by_keyword and not new.by_keyword:
            yield f"parameter {name} can no longer be passed by keyword"
        elif old.default is not None and new.default is None:
            yield f"parameter {name} is now required"
        elif old.default not in (None, "...", new.default):
            yield f"the default of {name} changed from {old.default} to {new.default}"
    for name, new in now.items():
        if new.default is None:
            yield f"new parameter {name} is required"
        elif new.position is not None and "*args" in variadic_before:
            yield f"new parameter {name} takes an argument that went to *args"


# Changes of argparse's `nargs` that accept every command line that was accepted before.
_WIDER = {(1, "?"), (1, "+"), (1, "*"), ("?", "*"), ("+", "*"), (0, "?")}


def of_command(released, current):
    """Yield the breaks between two descriptions of a command from `surface.commands`."""
    if current is None:
        yield "was removed"
        return
    for name, old in released.items():
        if (new := current.get(name)) is None:
            yield f"{name} was removed"
            continue
        if old["values"] != new["values"] and (old["values"], new["values"]) not in _WIDER:
            yield f"{name} took {old['values']} values and now takes {new['values']}"
        if "default" in old and old["default"] != new.get("default"):
            yield f"the default of {name} changed from {old['default']} to {new.get('default')}"
        if "choices" in new and not ("choices" in old and set(old["choices"]) <= set(new["choices"])):
            yield f"{name} now accepts only {', '.join(new['choices'])}"
    for name, new in current.items():
        if new.get("required") and not released.get(name, {}).get("required"):
            yield f"{name} is now required"
