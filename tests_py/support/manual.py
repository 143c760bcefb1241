"""Reads code blocks from the pages under docs/, and runs their commands."""

import os
import re
import shlex
import subprocess
import sys

from support.paths import DOCS


def page(name: str) -> str:
    return (DOCS / f"{name}.md").read_text(encoding="utf-8")


def block(name: str, language: str) -> str:
    """The page's first block in this language."""
    return page(name).partition(f"```{language}\n")[2].partition("```")[0]


def commands(name: str, program: str, section: str | None = None) -> list[list[str]]:
    """The arguments of each call of a program in the page's console blocks, or in those of one section."""
    text = page(name)
    if section is not None:
        text = text.partition(f"\n## {section}\n")[2].partition("\n## ")[0]

    calls = [shlex.split(line, comments=True) for line in re.findall(r"^\$ (.*)", text, re.MULTILINE)]
    return [words[1:] for words in calls if words[0] == program]


def dccache(arguments: list[str], environment: dict[str, str]) -> tuple[int, str]:
    """Runs the command, and returns its exit code and stderr."""
    command = [sys.executable, "-m", "distributed_consistent_cache", *arguments]
    done = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=100, check=False
    )
    return done.returncode, done.stderr
