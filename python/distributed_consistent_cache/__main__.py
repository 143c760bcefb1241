"""The command line: `python -m distributed_consistent_cache <command>`, or `dccache <command>`.

A command is a module or an object in `_cli/` with `HELP` (one line), `add_arguments(parser)` and
`run(arguments) -> exit code`. To add one, write it and list it in `COMMANDS` and in `_cli/examples.py`.
"""

import argparse
import contextlib
import io
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NoReturn, Protocol, TextIO

from . import __version__, _core
from ._base import text as _text
from ._cli import bench, demo, entries, explain, fleet, local, metrics, report, snapshot, status, top
from ._cli.examples import examples_of


class Command(Protocol):
    """The interface of a command module."""

    HELP: str

    def add_arguments(self, parser: argparse.ArgumentParser, /) -> None:
        """Declare the command's options."""

    def run(self, arguments: argparse.Namespace, /) -> int:
        """Run the command and return its exit code."""
        ...


# In the order of `--help`: what operators use comes first.
COMMANDS: Final[Mapping[str, Command]] = {
    "status": status,
    "report": report,
    "fleet": fleet,
    "explain": explain,
    "top": top,
    "metrics": metrics,
    "get": entries.GET,
    "put": entries.PUT,
    "remove": entries.REMOVE,
    "clear": entries.CLEAR,
    "local": local,
    "snapshot": snapshot,
    "demo": demo,
    "bench": bench,
}

EXIT_FAILED: Final = 1
EXIT_INTERRUPTED: Final = 130  # 128 + SIGINT, as shells report it
EXIT_PIPE_CLOSED: Final = 141  # 128 + SIGPIPE


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return the exit code: 0 success, 1 failure, 2 usage error, 130 interrupt, 141 broken pipe."""
    _prepare_streams()
    try:
        return _run(_parse(argv))
    finally:
        # Also runs after a usage error or --help.
        _discard_unwritable_output()


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    arguments, unknown = parser.parse_known_args(argv)
    if unknown:
        lacks_flag = "servers" in arguments and any("://" in word for word in unknown)
        advice = "a URL goes after --server; " if lacks_flag else ""
        parser.error(f"{advice}unrecognized arguments: {' '.join(unknown)}")
    return arguments


def _run(arguments: argparse.Namespace) -> int:
    try:
        code = COMMANDS[arguments.command].run(arguments)
        sys.stdout.flush()
    except KeyboardInterrupt:
        code = EXIT_INTERRUPTED
        _print_error("interrupted")
    except BrokenPipeError:
        code = EXIT_PIPE_CLOSED
    except OSError as error:
        # For example a full disk, under stdout or under a file that the command writes.
        code = EXIT_FAILED
        _print_error(f"error: {_text.escape_text(str(error))}")
    return code


def _prepare_streams() -> None:
    """Replace closed standard streams with the null device, and escape characters that a stream cannot encode."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        stream: TextIO | None = getattr(sys, name)
        if stream is None:
            setattr(sys, name, Path(os.devnull).open(mode, encoding="utf-8"))  # noqa: SIM115 - open until the process exits
        elif mode == "w" and isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def _print_error(text: str) -> None:
    # If stderr is broken too, there is nowhere to report it.
    with contextlib.suppress(OSError):
        print(text, file=sys.stderr, flush=True)


def _discard_unwritable_output() -> None:
    """Redirect a stream that cannot be flushed to the null device, or Python would report the error at exit."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            with contextlib.suppress(OSError):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


class _Parser(argparse.ArgumentParser):
    """Ends its help with examples. Escapes control characters and hides passwords in usage errors.

    Subparsers use this class too.
    """

    def format_help(self) -> str:
        lines = "".join(f"  {line}\n" for line in examples_of(self.prog.partition(" ")[2]))
        return f"{super().format_help()}\nexamples:\n{lines}"

    def error(self, message: str) -> NoReturn:
        super().error(_core.mask_urls(_text.escape_text(message)))


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="dccache",
        description="Monitor, administer and test a distributed-consistent-cache.",
        epilog="Each command has its own --help.",
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")

    commands = parser.add_subparsers(dest="command", metavar="command", required=True)
    for name, command in COMMANDS.items():
        command.add_arguments(commands.add_parser(name, help=command.HELP, description=command.HELP))
    return parser


if __name__ == "__main__":
    sys.exit(main())
