"""The examples that end each `--help`. A line fits 80 columns with its indent."""

from collections.abc import Mapping
from typing import Final

_SERVER: Final = "--server redis://localhost:6379"
_PROCESS: Final = "--server http://127.0.0.1:8000"

# The arguments of each example, by the command that it explains.
_ARGUMENTS: Final[Mapping[str, tuple[str, ...]]] = {
    "status": (f"{_SERVER} --prefix shop:", _PROCESS),
    "report": (f"{_SERVER} --prefix shop:", "--server local://shop --serve"),
    "fleet status": (f"{_SERVER} --prefix shop:",),
    "fleet add": (f"redis://cache-4:6379 {_SERVER}", f"'redis://cache-4?zone=a' {_SERVER}"),
    "fleet remove": (f"1 {_SERVER}",),
    "fleet zones": (f"0=a 1=b 2=c {_SERVER}", f"--by-host --dry-run {_SERVER}", f"--none {_SERVER}"),
    "fleet replicas": (f"3 {_SERVER}",),
    "fleet repair": (f"--watch {_SERVER}",),
    "fleet check": (_SERVER,),
    "fleet ready": (f"redis://cache-2:6379 {_SERVER}", "--wait 600 --server redis://one --server redis://two"),
    "fleet step-back": ("redis://two --all --server redis://one",),
    "explain": (f"user:1 {_SERVER} --prefix shop:", f"user:1 {_PROCESS}"),
    "top": (_PROCESS,),
    "metrics": (_PROCESS,),
    "get": (f"user:1 {_SERVER} --prefix shop:",),
    "put": (f"user:1 Ada --ttl 60 {_SERVER}",),
    "remove": (f"user:1 {_SERVER}",),
    "clear": (f"--tag products {_SERVER}",),
    "local list": ("--json",),
    "local status": ("shop",),
    "local start": ("shop --nodes 5 --replicas 3",),
    "local stop": ("shop",),
    "snapshot info": ("cache.snapshot",),
    "snapshot verify": ("cache.snapshot",),
    "demo": ("",),
    "bench": ("--seconds 5",),
}

_OVERVIEW: Final = ("status", "report", "explain", "fleet add")


def examples_of(command: str) -> list[str]:
    """Return the command lines for a command such as "fleet add", for its group "fleet", or for "" (the program)."""
    if command in _ARGUMENTS:
        return [f"dccache {command} {arguments}".rstrip() for arguments in _ARGUMENTS[command]]

    commands = [name for name in _ARGUMENTS if name.startswith(f"{command} ")] if command else _OVERVIEW
    return [examples_of(name)[0] for name in commands]
