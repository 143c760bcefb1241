"""Keys for bulk calls."""


def names(count: int) -> list[str]:
    return [f"key {number}" for number in range(count)]
