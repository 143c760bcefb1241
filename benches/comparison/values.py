"""The values that every side stores."""

import os
import random
import string
from typing import Final

SIGNING_KEY: Final = os.urandom(32)
SHORT: Final = (string.ascii_letters * 2)[:100]
RECORD: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}


def _page(length: int) -> str:
    """Return markup with a vocabulary of 300 words, so that it compresses, but not to nothing."""
    chance = random.Random(0)
    words = ["".join(chance.choices(string.ascii_lowercase, k=chance.randint(2, 9))) for _ in range(300)]
    lines = (f'<li class="item">{" ".join(chance.choices(words, k=8))}</li>\n' for _ in range(length // 40))
    return "".join(lines)[:length]


PAGE: Final = _page(11_000)
