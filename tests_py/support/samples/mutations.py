"""Values that change while they are pickled."""

from collections.abc import Callable
from typing import Any


class Runs:
    """Runs something while it is pickled."""

    def __init__(self, run: Callable[[], Any]) -> None:
        self.run = run

    def __reduce__(self) -> Any:
        self.run()
        return int, (7,)


def overwrite(buffer: Any) -> None:
    view = memoryview(buffer).cast("B")
    view[:] = b"!" * len(view)


MUTATIONS: dict[str, Callable[[bytearray], Any]] = {
    "cleared": lambda buffer: buffer.clear(),
    "grown": lambda buffer: buffer.extend(b"?" * 5000),
    "halved": lambda buffer: buffer.__delitem__(slice(None, None, 2)),
    "overwritten": overwrite,
}
