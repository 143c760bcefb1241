"""Compiles many Rust mutants into one build, in which an environment variable chooses one of them.

A function that a mutant changes begins with a mutated copy of its body, behind a switch.
"""

import re
from collections import defaultdict
from typing import Final

VARIABLE: Final = "DCC_MUTANT"

# A function as rustfmt lays it out: its closing brace is the first that has its indentation.
_FUNCTION: Final = re.compile(
    r"^(?P<indent>(?: {4})?)(?P<signature>(?:[a-z()]+ )*fn \w(?:[^{;]|;(?!\n))*\{\n)(?P<body>.*?)^(?P=indent)\}$",
    re.DOTALL | re.MULTILINE,
)
# A `const fn` cannot read the environment, and two bodies cannot return one `impl` type.
_TAKES_NO_SWITCH: Final = re.compile(r"\bconst fn\b|\) -> .*\bimpl\b")


def _without_bodies(text: str) -> str:
    return _FUNCTION.sub(lambda function: function["signature"], text)


def _changed_functions(original: str, mutated: str) -> list[tuple[re.Match[str], str]]:
    """Returns each function of the original that differs, with its mutated body."""
    pairs = zip(_FUNCTION.finditer(original), _FUNCTION.finditer(mutated), strict=True)
    return [(before, after["body"]) for before, after in pairs if before["body"] != after["body"]]


def can_switch(original: str, mutated: str) -> bool:
    """Whether two texts of a Rust file differ only in the bodies of functions that can take a switch."""
    if _without_bodies(original) != _without_bodies(mutated):
        return False
    changed = _changed_functions(original, mutated)
    return not any(_TAKES_NO_SWITCH.search(function["signature"]) for function, _ in changed)


def with_switches(original: str, mutated_by_name: dict[str, str]) -> str:
    """Returns the text of a Rust file that behaves as the mutant that VARIABLE names, or else as the original."""
    switches: defaultdict[int, str] = defaultdict(str)
    for name, mutated in mutated_by_name.items():
        is_chosen = f'std::env::var("{VARIABLE}").is_ok_and(|name| name == "{name}")'
        switch = f"static IS_ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {is_chosen}); *IS_ON"
        for function, body in _changed_functions(original, mutated):
            switches[function.start("body")] += f"if {{ {switch} }} {{ return {{\n{body}}}; }}\n"

    text = original
    for start in sorted(switches, reverse=True):
        text = text[:start] + switches[start] + text[start:]
    return text
