"""Redis's glob patterns, for `keys` and `delete_pattern`: `*`, `?`, `[a-c]`, `[^a]` and backslash escapes."""

from __future__ import annotations

import re
from typing import Final

# As in Redis, a class without its closing bracket ends with the pattern.
_TOKEN: Final = re.compile(r"\[(?P<negated>\^?)(?P<members>(?:\\.|[^\]])*)\]?|\\?(?P<character>.)", re.DOTALL)
_MEMBER: Final = re.compile(r"\\(.)|(.)-(.)|(.)", re.DOTALL)


def escape(text: str) -> str:
    """Return a pattern that matches only `text`."""
    return re.sub(r"[*?\[\\]", r"\\\g<0>", text)


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Return a regular expression whose `fullmatch` accepts what the pattern matches."""
    between_stars = [""]
    for token in _TOKEN.finditer(pattern):
        if token[0] == "*":
            between_stars.append("")
        elif token[0] == "?":
            between_stars[-1] += "."
        elif token["character"] is not None:
            between_stars[-1] += re.escape(token["character"])
        else:
            between_stars[-1] += _character_class(token["members"], is_negated=bool(token["negated"]))

    first, *rest = between_stars
    # Atomic groups keep many stars from causing exponential backtracking.
    middle = "".join(f"(?>.*?{part})" for part in rest[:-1])
    last = f".*{rest[-1]}" if rest else ""
    return re.compile(first + middle + last, re.DOTALL)


def server_pattern(pattern: str) -> str:
    """Return a pattern of literals and stars that matches at least the same keys.

    A server matches `?` and classes against one byte, and a character may have several.
    """
    parts: list[str] = []
    for token in _TOKEN.finditer(pattern):
        character = token["character"]
        is_literal = character is not None and token[0] not in ("*", "?") and character.isprintable()
        if is_literal:
            parts.append(escape(character))
        elif parts[-1:] != ["*"]:
            parts.append("*")
    return "".join(parts)


def _character_class(members: str, *, is_negated: bool) -> str:
    if not members:
        return "." if is_negated else "(?!)"
    ranges = ("-".join(map(re.escape, sorted(filter(None, groups)))) for groups in _MEMBER.findall(members))
    return f"[{'^' if is_negated else ''}{''.join(ranges)}]"
