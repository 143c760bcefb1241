"""Values for the tests of compression and signing."""

import json
import random
from pathlib import Path
from typing import Any

SOURCE = Path(json.__file__).read_text(encoding="utf-8")

COMPRESSED_VALUES: dict[str, Any] = {
    "a long text": SOURCE * 3,
    "bytes that repeat": bytes(100_000),
    "bytes of a text": SOURCE.encode() * 3,
    "random bytes": random.Random(1).randbytes(50_000),
    "a dict of lines": {"lines": SOURCE.splitlines(), "n": 1},
    "an object of a class": Path("/" + "a/" * 2_000),
    "one byte too short to be packed": "x" * 1_011,
    "just long enough": "x" * 1_020,
    "a text that is no ASCII": "\N{SNOWMAN}" * 5_000,
    "a text with lone surrogates": "\ud800" * 5_000,
    "a text above a pickle's frame": "text" * 50_000,
    "numbers": list(range(5_000)),
}

SIGNED_VALUES: dict[str, Any] = {
    "nothing": None,
    "number": 7,
    "text": "text",
    "dict": {"name": "Ada"},
    "long text": "the same words again and again " * 500,
    "long dict": {"lines": [f"line {number}" for number in range(2_000)]},
    "bytes": bytes(100_000),
}
