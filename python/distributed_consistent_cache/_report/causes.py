"""Explains why a server lacked keys, which the server itself cannot say.

All processes trace the same sample of a group's keys. Merged by key, the traces show the write before each miss, and
with its TTL the cause. The shares of the causes in the sample are then applied to all such misses of the group.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from statistics import median
from typing import Final, NamedTuple

from .summary import MISS, REMOVE, Event, Trace, TracedKey

# The clocks of processes, and the order in which they see replies, differ by less than this.
_TOLERANCE_MS: Final = 20

# The number of different hashes that a traced key can have.
_HASHES: Final = 1 << 32


class _Miss(NamedTuple):
    cause: str
    # The time since the write before it, and that write's TTL if it had one.
    age_ms: int = 0
    ttl_ms: int | None = None


class Timing(NamedTuple):
    """When the keys with one cause were missed, in seconds after their write."""

    # The lower quartile. A key is missed some time after it is evicted, so this is close to its time on the server.
    early: float
    typical: float
    ttl: float | None


class Causes(NamedTuple):
    """The causes of the traced misses of a group."""

    # The shares add up to 1. Empty if no miss was traced.
    shares: dict[str, float]
    timings: dict[str, Timing]
    # About how many different keys of the whole group missed because they were new.
    new_keys: int


def explain(traces: Iterable[tuple[bytes, Trace]], clears_ms: Iterable[int]) -> Causes:
    """Explain the misses in these traces, each with its process. The traces of a process are ordered oldest first."""
    latest: dict[bytes, Trace] = {}
    weights: Counter[int] = Counter()
    for process, trace in traces:
        latest[process] = trace
        for key, traced in trace.keys.items():
            weights[key] += traced.misses

    # Only these keys are traced by every process.
    threshold = min((trace.threshold for trace in latest.values()), default=0)
    by_key: defaultdict[int, list[TracedKey]] = defaultdict(list)
    for trace in latest.values():
        for key, traced in trace.keys.items():
            if key <= threshold:
                by_key[key].append(traced)

    clears = sorted(clears_ms)
    explained = {
        key: misses for key, traced in by_key.items() if (misses := list(_explain_key(traced, weights[key], clears)))
    }
    if any(weights[key] for key in explained):
        # The others were missed only before the time that the report covers.
        explained = {key: misses[-weights[key] :] for key, misses in explained.items() if weights[key]}

    amounts: defaultdict[str, float] = defaultdict(float)
    by_cause: defaultdict[str, list[_Miss]] = defaultdict(list)
    for key, misses in explained.items():
        for miss in misses:
            amounts[miss.cause] += (weights[key] or 1) / len(misses)
            by_cause[miss.cause].append(miss)

    total = sum(amounts.values())
    shares = {cause: amount / total for cause, amount in amounts.items()}
    timings = {cause: _timing(misses) for cause, misses in by_cause.items()}
    traced_new_keys = sum(misses[0].cause == "new_key" for misses in explained.values())
    return Causes(shares, timings, new_keys=traced_new_keys * _HASHES // (threshold + 1))


def _explain_key(traced: list[TracedKey], miss_count: int, clears_ms: list[int]) -> Iterator[_Miss]:
    """Explain the misses of one key, oldest first. Those whose previous write may be unknown are left out.

    `miss_count` includes the misses that a near cache answered, which have no events.
    """
    events = sorted(event for history in traced for event in history.events)
    writes = [event for event in events if event.code != MISS]
    misses = [event for event in events if event.code == MISS]
    # From here on, no event is missing.
    complete_ms = max((history.events[0].time_ms for history in traced if history.is_truncated), default=None)

    earlier_writes = 0
    for miss in misses:
        while earlier_writes < len(writes) and writes[earlier_writes].time_ms < miss.time_ms - _TOLERANCE_MS:
            earlier_writes += 1
        if not writes:
            yield _Miss("never_stored" if max(len(misses), miss_count) > 1 else "new_key")
        elif earlier_writes == 0:
            if complete_ms is None:
                yield _Miss("new_key")
        elif complete_ms is None or writes[earlier_writes - 1].time_ms >= complete_ms:
            yield _explain_miss(writes[earlier_writes - 1], miss, clears_ms)


def _explain_miss(write: Event, miss: Event, clears_ms: list[int]) -> _Miss:
    age_ms = miss.time_ms - write.time_ms
    ttl_ms = write.code if write.code > 0 else None
    is_cleared = any(write.time_ms <= cleared <= miss.time_ms for cleared in clears_ms)
    if write.code == REMOVE or write.generation != miss.generation or is_cleared:
        return _Miss("invalidated", age_ms)

    is_expired = ttl_ms is not None and age_ms >= ttl_ms - _TOLERANCE_MS
    return _Miss("expired" if is_expired else "evicted", age_ms, ttl_ms)


def _timing(misses: list[_Miss]) -> Timing:
    ages = sorted(miss.age_ms / 1000 for miss in misses)
    ttls = [miss.ttl_ms / 1000 for miss in misses if miss.ttl_ms is not None]
    mostly_have_ttl = 2 * len(ttls) > len(misses)
    return Timing(early=ages[len(ages) // 4], typical=median(ages), ttl=median(ttls) if mostly_have_ttl else None)
