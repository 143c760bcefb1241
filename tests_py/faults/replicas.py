"""What the faults of a run leave of a fleet's guarantees: which writes some server must still have.

    a write was acknowledged by one of servers 0 and 2     0 then lost its memory, so only 2 can have it
    a read, 2 seconds later                                if 2 took it and was reachable, the read must show it

Where it cannot tell which server has a write, it demands nothing.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from faults.history import Call, Fault

# For each server, the rank of each key that it holds.
Contents = Sequence[Mapping[str, int]]


class Replicas:
    """before, after: the servers' contents when all clients had ended, and after one repair."""

    def __init__(self, copies: int, faults: Iterable[Fault], before: Contents, after: Contents) -> None:
        self.copies, self.before, self.after = copies, before, after
        # A client records an outage again and again while it lasts. The last record is the longest.
        self.faults = list({(fault.name, fault.began, fault.server, fault.client): fault for fault in faults}.values())
        self.has_evicted = any(fault.unnoticed_until == math.inf for fault in self.faults)

    def owners(self, key: str) -> Sequence[int]:
        """All servers, if the final contents do not tell."""
        holders = [server for server, held in enumerate(self.after) if key in held]
        return holders if len(holders) == self.copies else range(len(self.after))

    def must_have(self, write: Call, since: float, until: float, client: str | None, staleness: float) -> bool:
        """Whether a server certainly kept a write, and the client could reach it from `staleness` before `since` on."""
        candidates, reliable = 0, 0
        for server in self.owners(write.key):
            faults = [fault for fault in self.faults if fault.server == server and fault.began <= until]
            if any(write.began <= fault.ended and since <= fault.unnoticed_until for fault in faults):
                return False
            if any(
                fault.client in (None, write.client) and fault.silent[0] < write.began and write.ended < fault.silent[1]
                for fault in faults
            ):
                continue
            candidates += 1
            reliable += not any(
                (fault.loses_data and write.began <= fault.ended)
                or (client is not None and fault.client in (None, client) and since - staleness <= fault.ended)
                for fault in faults
            )
        return candidates - reliable < write.copies
