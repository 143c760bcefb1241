"""The record of a run. Each client appends its calls to a log of its own, one JSON line each.

Times are `time.monotonic()`, which the processes of a host share.
"""

import contextlib
import json
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

from distributed_consistent_cache import CacheError, InternalError


class Call(NamedTuple):
    """A read or write of one key. A bulk call is one `Call` for each key."""

    client: str
    action: Literal["read", "put", "remove"]
    key: str
    began: float
    ended: float
    # Orders the versions of a key: the one that was written or found. 0 is a miss.
    rank: int = 0
    error: str | None = None
    # Of a write: how many servers certainly took it.
    copies: int = 0
    # Of a write: the cache chose the timestamp, so the real rank may be higher.
    is_lower_bound: bool = False
    # Of a read: all its keys.
    batch: Collection[str] = ()
    # Of a stored value that was read: the key and rank that its writer put into it.
    origin: tuple[str, int] | None = None
    # Of a computed result that was read: when its computation ended.
    computed_at: float = 0.0
    # Of a put: its value may be too large for the journal.
    is_large: bool = False

    @property
    def is_hit(self) -> bool:
        return self.action == "read" and self.rank > 0 and self.computed_at < self.began

    @property
    def failed(self) -> bool:
        """Whether it raised or missed."""
        return self.error is not None or self.rank == 0


class Fault(NamedTuple):
    """Something that happened to a server, to a client, or to the link between them."""

    name: str
    began: float
    ended: float
    server: int | None = None
    client: str | None = None
    # The server may have lost data.
    loses_data: bool = False
    # Until then no client can detect the loss, and a write older than a lost one is accepted.
    unnoticed_until: float = 0.0
    # The server certainly answered nothing between these times.
    silent: tuple[float, float] = (0.0, 0.0)


class Log:
    """Records one client's calls. Each is made in a `with` block, which catches the `errors` that a fault may cause."""

    def __init__(self, folder: Path, client: str, errors: type[Exception] = CacheError) -> None:
        self.client, self._errors = client, errors
        # Unbuffered, so a line survives a kill.
        self.file = (folder / f"{client}.log").open("ab", buffering=0)

    def add(self, *records: Call | Fault) -> None:
        self.file.write("".join(json.dumps([type(record).__name__, *record]) + "\n" for record in records).encode())

    @contextlib.contextmanager
    def call(self, action: str, keys: Collection[str], **fields: Any) -> Iterator[dict[str, dict[str, Any]]]:
        """Yields a dict, in which the block sets each key's outcome as fields of `Call`."""
        began, outcomes = time.monotonic(), {key: {} for key in keys}
        if action == "read":
            fields["batch"] = list(keys)
        else:
            # The attempt comes first: a write can take effect although its process dies in the call.
            self.add(*(Call(self.client, action, key, began, began, **fields) for key in keys))
        try:
            yield outcomes
        except InternalError:
            raise
        except self._errors as error:
            fields["error"] = repr(error)
        ended = time.monotonic()
        self.add(*(Call(self.client, action, key, began, ended, **fields | outcomes[key]) for key in keys))


class History:
    """The records of all logs in a folder."""

    def __init__(self, folder: Path) -> None:
        self.calls: list[Call] = []
        self.faults: list[Fault] = []
        self._folder, self._offsets = folder, {}

    def update(self) -> None:
        """Adds the lines that were completed since the last update."""
        for path in self._folder.glob("*.log"):
            with path.open("rb") as file:
                file.seek(self._offsets.get(path, 0))
                *lines, unfinished = file.read().split(b"\n")
                self._offsets[path] = file.tell() - len(unfinished)
            for kind, *fields in map(json.loads, lines):
                if kind == "Call":
                    self.calls.append(Call(*fields))
                else:
                    self.faults.append(Fault(*fields))
