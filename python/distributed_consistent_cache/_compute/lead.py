"""The one sequence of a miss, for one key or many, in a thread or a task.

  begin      claim the keys, begin their fills, read the stamps, and tell the outer computation
  factory    run it, and serialize its values
  store      settle the stamps, extend the generation keys, and write
  wake       pass the outcome to the followers and to the outer computation

Each step is native (`src/py/miss/fills/`). Where a `try_` step returns False, its coroutine in fills.py makes the
round trips. waiting.py runs only if another caller leads or a key has a value, and outcomes.py only if there is more to
do than return the stored values.

Invariant: the factory and the serialization run once, whichever step meets something unusual.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from .._base.counting import count_event
from .._core import Cache, _Counter
from .._drivers.event_loop import running_loop
from .._drivers.queues import next_sequence, singleflight_of
from .._drivers.runner import Raised, invoke
from .._runtime.django_db import request_thread
from .._transactions.state import entered, has_written, open_for
from .dependencies import add_misses
from .fills import Fills, abandon
from .outcomes import Outcomes
from .pending_key import PendingKey
from .waiting import Turn, Waiting

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._core import _Fill
    from .._drivers.driver import Driver
    from .._drivers.queues import SingleFlight
    from .._drivers.runner import Invocation
    from .policy import Policy

# The call that computes a single key, or a coroutine function that returns the values of some of the given keys.
Factory: TypeAlias = "Invocation | Callable[[list[str]], Awaitable[dict[str, Any]]]"


async def lead(
    driver: Driver,
    policy: Policy,
    keys: list[str],
    factory: Factory,
    begun: _Fill | None = None,
    turn: Turn | None = None,
) -> Any:
    """Compute keys that have missed. Returns `Raised`, the value of an invocation, or else the values by key.

    begun: the fill that began with the read of its key. turn: that of a waiting call, which also takes the outcome.
    """
    cache = driver.cache
    singleflight = singleflight_of(cache)
    is_plain = type(cache) is Cache and singleflight.span is None and not (entered() and open_for(cache))
    fills = Fills(driver, policy, keys)
    try:
        if turn is not None:
            turn.call.begin_turn(turn, fills)
        else:
            event_loop = (running_loop(), request_thread()) if driver.is_task else None
            is_leader = (is_plain or not has_written(cache)) and fills.claim_keys(singleflight.queues, event_loop)
            if begun is not None:
                fills.adopt([begun])
            elif is_leader and not fills.try_begin():
                await fills.begin()

            if not (is_leader and fills.is_vacant):
                return await wait_or_lead(driver, policy, _step_back(fills, singleflight), factory)

        has_plain_tags = is_plain and not (policy.is_variant or policy.tags_by_key)
        if not (has_plain_tags and fills.try_declare(policy.tags)):
            await fills.read_stamps()
        if turn is None and fills.is_nested:
            await add_misses(driver, keys, policy.path, policy.function)

        started = next_sequence()
        try:
            with fills if is_plain else fills.traced():
                values = {keys[0]: await invoke(factory)} if isinstance(factory, tuple) else await factory(keys)
                if is_plain and (type(cache) is not Cache or (entered() and has_written(cache))):
                    # The factory has begun a transaction, or to track them. So it is unknown what it has read.
                    fills.scope.spoil()
                # A task may have to serialize in another thread.
                if driver.is_task or not (is_plain and fills.try_stage(values, policy.storage_ttl)):
                    await fills.stage(values)
        except Exception as error:  # noqa: BLE001 - raised again, or logged
            outcomes, items = _outcomes_of(fills, singleflight, turn)
            await outcomes.fail(items, error, fills)
        except BaseException:
            Outcomes(driver, policy).interrupt(fills)
            raise
        else:
            is_alone = is_plain and turn is None
            if not (is_alone and fills.try_store()) and not fills.is_dirty():
                await fills.store(() if turn is None else turn.leases.take_refreshes())
            if is_alone and fills.try_finish():
                return values[keys[0]] if isinstance(factory, tuple) else values

            outcomes, items = _outcomes_of(fills, singleflight, turn)
            await outcomes.publish(items, values, fills, started)

        await fills.end()
        return _answer(outcomes.take(), keys, factory) if turn is None else None
    except BaseException as error:
        # Other processes wait for the leases. A task whose event loop is gone is being finalized, and cannot await.
        if not isinstance(error, GeneratorExit):
            await fills.end()
        raise
    finally:
        if not fills.close():
            singleflight.leave_claim(keys, fills.claim)


async def wait_or_lead(driver: Driver, policy: Policy, wanted: list[PendingKey], factory: Factory) -> Any:
    """Like `lead`, for keys that another caller may be computing, or that have an older value."""

    def take_turn(turn: Turn) -> Awaitable[object]:
        return lead(driver, policy, [item.key for item in turn.items], factory, turn=turn)

    keys = [item.key for item in wanted]
    try:
        if has_written(driver.cache):
            return await compute_privately(driver, keys, factory)
        waiting = Waiting(driver, policy, take_turn, may_be_absent=not isinstance(factory, tuple))
        return _answer(await waiting.run(wanted), keys, factory)
    finally:
        abandon(item.fill for item in wanted if item.fill is not None)


async def compute_privately(driver: Driver, keys: list[str], factory: Factory) -> Any:
    """Like `lead`, without sharing or taking results, as for a transaction with uncommitted writes."""
    for key in keys:
        count_event(driver.cache, key, _Counter.COMPUTED)

    try:
        return await (invoke(factory) if isinstance(factory, tuple) else factory(keys))
    except Exception as error:  # noqa: BLE001 - raised again
        return Raised(error)


def _step_back(fills: Fills, singleflight: SingleFlight) -> list[PendingKey]:
    """Give up a claim, and return the keys with the fills that have begun."""
    wanted = [PendingKey(key) for key in fills.keys]
    for item, fill in zip(wanted, fills.take_begun(), strict=False):
        item.fill = fill

    if not fills.close():
        singleflight.leave_claim(fills.keys, fills.claim)
    return wanted


def _outcomes_of(fills: Fills, singleflight: SingleFlight, turn: Turn | None) -> tuple[Outcomes, list[PendingKey]]:
    """Return what takes the outcome of a computation, and its keys as they stand in their queues."""
    if turn is not None:
        return turn.call, turn.items

    # Its waiters stand in queues from now on, as if it had followers.
    fills.claim.follow()
    items = [PendingKey(key) for key in fills.keys]
    for item in items:
        item.waiter = singleflight.leader_of(item.key, fills.claim)
    return Outcomes(fills.driver, fills.policy), items


def _answer(results: dict[str, Any] | Raised, keys: list[str], factory: Factory) -> Any:
    return results[keys[0]] if isinstance(factory, tuple) and not isinstance(results, Raised) else results
