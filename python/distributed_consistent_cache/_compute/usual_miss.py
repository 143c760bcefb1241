"""The usual miss: one caller computes one key, is not nested in a computation, and nothing interferes.

Its steps are native (`src/py/miss/` describes them). A blocking call outside namespaces takes them without Python code,
by a recipe. `try_to_lead` takes them for the other calls. `Computation` continues from any step that finds something
unusual: a waiter, a nested call, an exception, or a value that was not stored.
"""

from __future__ import annotations

import contextvars
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._core import CacheError, _ContextMethods, _Extension, _MissLeader, _MissRuntime, _Recipe, _TagStamp
from .._drivers.runner import run_sync
from .._drivers.sync_driver import SyncDriver
from .._operations import generation_keys
from .._singleflight import nesting
from .._singleflight.nesting import Frame
from .._singleflight.queues import SingleFlight, next_sequence, singleflight_of
from . import dependencies
from .computation import Computation
from .dependencies import Dependencies
from .policy import Policy

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping

    from .._core import Cache, _Fill
    from .._drivers.driver import Driver

# A cache keeps the recipes of this many TTLs.
_RECIPES_MAX: Final = 64


class Unusual(NamedTuple):
    """The factory has not run. `Computation` must make the call, with this fill if there is one."""

    fill: _Fill | None


class MissScope(NamedTuple):
    """What a `_MissPlaceholder` stands in for."""

    frame: Frame
    dependencies: Dependencies


class _Replay:
    """The outcome of a factory that has run already."""

    __slots__ = ("_errors", "_value")

    def __init__(self, value: Any, error: BaseException | None) -> None:
        self._value = value
        # In a list, so that no frame in the exception's traceback keeps the exception.
        self._errors = [] if error is None else [error]

    def __call__(self) -> Any:
        if self._errors:
            raise self._errors.pop()
        return self._value


def _new_scope(policy: Policy, singleflight: SingleFlight, cache: Cache[Any], key: str) -> MissScope:
    """Make the scope of a miss, when another call first needs it."""

    def make() -> MissScope:
        recorded = Dependencies(inherits=policy.inherit, function=policy.function)
        frame = Frame(singleflight).computing({key})
        return MissScope(frame, recorded.recording(cache))

    # The miss is not nested in a computation, but the caller may be.
    return contextvars.Context().run(make)


def _after_factory(
    policy: Policy, cache: Cache[Any], leader: _MissLeader, value: Any, error: BaseException | None
) -> Coroutine[Any, Any, Any]:
    """Continue a blocking call whose factory has returned or raised."""
    driver = SyncDriver(cache)
    replay = _Replay(value, error)

    async def compute(keys: list[str]) -> Mapping[str, Any]:
        return {keys[0]: await driver.call(replay)}

    return Computation(driver, compute, policy).after_factory(leader)


def _after_store(
    policy: Policy, cache: Cache[Any], leader: _MissLeader, value: Any, result: bool | Exception
) -> Coroutine[Any, Any, Any]:
    """Continue a blocking call whose fill has ended."""
    return _replaying(SyncDriver(cache), policy, _Replay(value, None)).after_store(leader, result)


def _methods_of(variable: contextvars.ContextVar[Any]) -> _ContextMethods:
    return _ContextMethods(variable.get, variable.set, variable.reset)


_RUNTIME: Final = _MissRuntime(
    frame=_methods_of(nesting._innermost),
    dependencies=_methods_of(dependencies._current),
    next_sequence=next_sequence,
    # Not a lambda, so that a usual miss runs no Python code.
    span_and_queues=attrgetter("span", "queues"),
    setdefault=dict.setdefault,
    leave=SingleFlight.leave,
    new_scope=_new_scope,
    after_factory=_after_factory,
    after_store=_after_store,
    run=run_sync,
)


def new_recipe(cache: Cache[Any], policy: Policy, copy: bool | None = None) -> _Recipe:
    """Return a policy whose TTL is not a function, as the native steps read it."""
    assert not callable(policy.ttl), "a ttl function needs a Computation"
    longest = None if policy.ttl is None else policy.ttl + policy.stale
    tag_keys = tuple(dict.fromkeys(map(generation_keys.tag_key, policy.tags)))

    extension = None
    if keys := (*policy.path.generation_keys, *tag_keys):
        seconds = max(generation_keys.seconds_of(cache, longest), policy.negative_ttl or 0.0)
        extension = _Extension(keys, *generation_keys.extension(cache, seconds))

    return _Recipe(
        _RUNTIME,
        policy,
        singleflight_of(cache),
        ttl=policy.storage_ttl if policy.jitter or policy.negative_ttl is not None else longest,
        copy=copy,
        on_new=policy.on_new,
        tag_keys=tag_keys,
        extension=extension,
        inherit=policy.inherit,
        # A memoized result from a server needs another check.
        serves_any_hit=policy.function is None and policy.serves_any_hit and not policy.verify,
    )


def recipe_of(cache: Cache[Any], ttl: float | None) -> _Recipe:
    """Return the recipe of a call that gives only a TTL. Raises as `Policy.of` does."""
    recipes = singleflight_of(cache).recipes
    recipe: _Recipe | None = recipes.get(ttl)
    if recipe is None:
        if len(recipes) >= _RECIPES_MAX:
            recipes.clear()
        recipe = recipes[ttl] = new_recipe(cache, Policy.of(ttl))
    return recipe


def _replaying(driver: Driver, policy: Policy, replay: _Replay) -> Computation:
    async def compute(keys: list[str]) -> Mapping[str, Any]:
        return {keys[0]: replay()}

    return Computation(driver, compute, policy)


async def try_to_lead(driver: Driver, key: str, factory: Callable[[], Any], policy: Policy, fill: _Fill | None) -> Any:
    """Compute a key that has missed. Returns its value, `Raised` or `Unusual`. fill: one that began with the read."""
    is_nested = nesting._innermost.get() is not None
    if is_nested or callable(policy.ttl) or not policy.path.is_writable or not (fill is None or fill.is_vacant):
        return Unusual(fill)

    leader = _MissLeader(driver.cache, key, new_recipe(driver.cache, policy), driver.new_waiter())
    try:
        if not leader.claim():
            return Unusual(fill)
        if fill is None:
            (fill,) = await driver.begin_fills([key])
        if not fill.is_vacant:
            return Unusual(fill)

        stamps = await _tag_stamps(driver, policy.tags) if policy.tags else []
        if stamps is None:
            return Unusual(fill)

        leader.enter(fill, stamps)
        try:
            value = await driver.call(factory)
        except BaseException as error:  # noqa: BLE001 - raised again
            leader.exit()
            replay = _Replay(None, error)
        else:
            replay = _Replay(value, None)
            if leader.stage(value):
                result = await _end(driver, fill)
                if leader.finish(result is True):
                    return value
                return await _replaying(driver, policy, replay).after_store(leader, result)
        return await _replaying(driver, policy, replay).after_factory(leader)
    except BaseException:
        if fill is not None:
            fill.abandon()
        raise
    finally:
        leader.leave()


async def _tag_stamps(driver: Driver, tags: tuple[str, ...]) -> list[_TagStamp] | None:
    """Return the argument of `_MissLeader.enter`, or None if a generation key cannot be stored."""
    names = dict.fromkeys(map(generation_keys.stored_tag, tags))
    known = await generation_keys.tag_stamps(driver, names)
    return [known[name] for name in names] if len(known) == len(names) else None


async def _end(driver: Driver, fill: _Fill) -> bool | Exception:
    try:
        return (await driver.end_fills([fill]))[0]
    except CacheError as error:
        return error
