"""Worker processes, each of which holds one object and calls the methods that the parent names."""

import contextlib
import multiprocessing
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from typing import Any, Final

HANG_SECONDS: Final = 300


class Workers:
    """The parent's side."""

    def __init__(self, pipes: Sequence[Connection]) -> None:
        self.pipes = pipes

    def ask(self, method: str, *arguments: object, only: int | None = None) -> list[Any]:
        """Call a method in all workers at once, or in the first `only`, and return the results."""
        pipes = self.pipes[:only]
        for pipe in pipes:
            pipe.send((method, arguments))
        assert all(pipe.poll(HANG_SECONDS) for pipe in pipes), f"a worker hangs in {method}"
        return [pipe.recv() for pipe in pipes]


def _serve(make: Callable[[int], object], number: int, parent: Connection) -> None:
    worker = make(number)
    with contextlib.suppress(EOFError):
        while parent.poll(HANG_SECONDS):
            method, arguments = parent.recv()
            parent.send(getattr(worker, method)(*arguments))


@contextlib.contextmanager
def started(make: Callable[[int], object], count: int) -> Iterator[Workers]:
    """Run workers during the block. `make` builds a worker's object from its number, and must be picklable."""
    with contextlib.ExitStack() as stack:
        pipes = []
        for number in range(count):
            ours, theirs = multiprocessing.Pipe()
            pipes.append(stack.enter_context(ours))
            process = multiprocessing.get_context("spawn").Process(target=_serve, args=(make, number, theirs))
            with theirs:
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield Workers(pipes)
