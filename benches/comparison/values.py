"""The values that every side stores."""

import functools
import random
import string
from dataclasses import dataclass
from typing import Any, Final

# The same in every process.
SIGNING_KEY: Final = b"the signing key of the benchmark"
SHORT: Final = (string.ascii_letters * 2)[:100]
RECORD: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}
PROTOCOL: Final = 5


def names(count: int) -> list[str]:
    """Return keys that equal those of the last call but are other objects, like keys that a caller builds."""
    return [f"key:{index:012d}" for index in range(count)]


@dataclass
class User:
    """The fields of `record`, as a plain dataclass."""

    id: int
    name: str
    mail: str
    active: bool
    score: float


def record(index: int) -> dict[str, Any]:
    """Return a dict of five fields."""
    return {"id": index, "name": f"user {index}", "mail": f"u{index}@example.org", "active": True, "score": index / 7}


@functools.cache
def page(length: int) -> str:
    """Return markup with a vocabulary of 300 words, so that it compresses, but not to nothing."""
    chance = random.Random(0)
    words = ["".join(chance.choices(string.ascii_lowercase, k=chance.randint(2, 9))) for _ in range(300)]
    lines = (f'<li class="item">{" ".join(chance.choices(words, k=8))}</li>\n' for _ in range(length // 40))
    return "".join(lines)[:length]


PAGE: Final = page(11_000)
