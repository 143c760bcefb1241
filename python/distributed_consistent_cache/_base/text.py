"""Text formatting for commands and messages: ASCII tables, sizes, durations, and escaping of untrusted text."""

import json
import reprlib
import sys
import textwrap
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Any, Final

from .._core import ServerStatus, _mask_key, mask_tokens

# The width of a standard terminal.
WIDTH: Final = 80

LOCAL_NODE_DOWN: Final = "On local://, call recover_node after fail_node: see `dccache local status`."

# Unicode categories that move the cursor, change the reading direction or are invisible: controls, formats, surrogates,
# private use, and line and paragraph separators.
_INVISIBLE_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Co", "Zl", "Zp"})


def escape_text(text: str, *, keep: str = "") -> str:
    """Escape untrusted text so that it cannot move the cursor, set colours, break a line or hide characters.

    Such characters are written as Python escape sequences, except those in `keep`.
    """
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        char if char in keep or unicodedata.category(char) not in _INVISIBLE_CATEGORIES else ascii(char)[1:-1]
        for char in text
    )


def quoted(value: object) -> str:
    """Return the shortened and escaped `repr` of a key or argument, for a message. Keys are masked."""
    shortener = reprlib.Repr()
    shortener.maxstring = shortener.maxother = WIDTH
    shortener.maxlevel = 1
    # A string is masked before it is shortened, which could split a token.
    masked = _mask_key(value) if isinstance(value, str) else value
    return escape_text(mask_tokens(shortener.repr(masked)))


def type_name(value: object) -> str:
    """Return the escaped name of a value's class, for a message."""
    return escape_text(type(value).__name__)


def escape_strings(value: Any) -> Any:
    """Apply `escape_text` to every string in a JSON value, including object keys."""
    if isinstance(value, str):
        return escape_text(value)
    if isinstance(value, list):
        return [escape_strings(item) for item in value]
    if isinstance(value, dict):
        return {escape_text(name): escape_strings(item) for name, item in value.items()}
    return value


def wrapped(line: str, width: int = WIDTH) -> str:
    """Wrap a line to `width`, with a hanging indent. Longer words are broken."""
    return textwrap.fill(line, width, subsequent_indent="  ", break_on_hyphens=False)


def print_error(error: Exception, *, as_json: bool, **fields: Any) -> None:
    """Print a command's error: as JSON with these further fields on stdout, or as text on stderr."""
    if as_json:
        print(json.dumps({"error": str(error), **fields}))
    else:
        print(wrapped(f"error: {escape_text(str(error))}"), file=sys.stderr)


def tables(headers: Sequence[str], rows: Iterable[Sequence[str]], *, left: int = 1, width: int = WIDTH) -> str:
    """Format a table within `width`. A wider one is split into several, each repeating the first column."""
    columns = [_shortened(column, width // 2 - 2) for column in zip(headers, *rows, strict=True)]
    lines = list(zip(*columns, strict=True))
    widths = [max(map(len, column)) for column in columns]

    parts = [[0]]
    for column in range(1, len(widths)):
        if sum(widths[other] + 2 for other in parts[-1]) + widths[column] > width:
            parts.append([0])
        parts[-1].append(column)

    formatted = []
    for part in parts:
        part_headers, *part_rows = ([line[column] for column in part] for line in lines)
        left_aligned = sum(column < left for column in part)
        formatted.append(table(part_headers, part_rows, left=left_aligned))
    return "\n\n".join(formatted)


def _shortened(cells: Sequence[str], width: int) -> Sequence[str]:
    """Cut the ends of a column's long cells, or else their starts. Cells that differ must still differ afterwards."""
    kept = width - 3
    without_ends = [cell if len(cell) <= width else f"{cell[:kept]}..." for cell in cells]
    without_starts = [cell if len(cell) <= width else f"...{cell[-kept:]}" for cell in cells]
    return next(column for column in (without_ends, without_starts, cells) if len(set(column)) == len(set(cells)))


def table(headers: Sequence[str], rows: Iterable[Sequence[str]], *, left: int = 1) -> str:
    """Format a table with underlined headers. The first `left` columns are left-aligned, the others right-aligned."""
    lines = [list(headers), *map(list, rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])

    def format_line(line: list[str]) -> str:
        cells = (
            cell.ljust(width) if column < left else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(line, widths, strict=True))
        )
        return "  ".join(cells).rstrip()

    return "\n".join(map(format_line, lines))


def size(count: float) -> str:
    """Format a number of bytes in a suitable unit: `1.5 MiB`."""
    for unit in ("bytes", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} bytes" if unit == "bytes" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def duration(seconds: float) -> str:
    """Format a duration in a suitable unit: `5.1 s`, `21.3 ms`, `140 ns`."""
    if seconds <= 0:
        return "0 s"

    units = (("d", 86_400.0, 2), ("h", 3_600.0, 2), ("s", 1.0, 1), ("ms", 1e-3, 1), ("us", 1e-6, 1))
    for unit, scale, minimum in units:
        if seconds >= minimum * scale:
            return f"{seconds / scale:.1f} {unit}"
    return f"{seconds / 1e-9:.0f} ns"


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: `1 key`, `2,000 keys`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def server_fields(server: ServerStatus) -> dict[str, Any]:
    """Return a server's status for JSON output, with times in seconds and sizes in bytes."""
    names = "id address url state trouble round_trip version bytes_used bytes_max policy evictions missed advice"
    return {name: getattr(server, name) for name in (*names.split(), "zone", "next_zone")}


def about_server(name: str, problem: str) -> str:
    """Join a server's name and one of its problems, without naming the server twice."""
    predicate = problem.removeprefix("the server ").removeprefix("it ")
    return f"{name}: {problem}" if predicate == problem else f"{name} {predicate}"


def percent(part: int, whole: int) -> str:
    """Format a percentage. A partial share is never rounded to 0 % or 100 %."""
    share = 100 * part / whole if whole else 0.0
    if 0 < part < whole:
        share = min(max(share, 0.1), 99.9)
    return f"{share:.1f} %"
