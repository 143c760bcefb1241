"""Shapes of callers' timestamps. Each rises within a key, but not from one key to the next."""

from collections.abc import Callable


def _scattered(key: int, count: int) -> int:
    return key * 2_654_435_761 % count


# Each takes the number of a key, and the number of its version from 0.
SHAPES: dict[str, Callable[[int, int], int]] = {
    "row versions": lambda key, version: 1 + version,
    "seconds": lambda key, version: 1_600_000_000 + _scattered(key, 10**8) + version,
    "microseconds": lambda key, version: (1_600_000_000 + _scattered(key, 10**8) + version) * 10**6,
    "nanoseconds": lambda key, version: (1_600_000_000 + _scattered(key, 10**8) + version) * 10**9,
    "falling": lambda key, version: 10**9 - 1000 * key + version,
    "log offsets": lambda key, version: key % 16 * 10**7 + key + version,
    "highest": lambda key, version: 2**63 - 10**7 + _scattered(key, 10**6) + version,
}
