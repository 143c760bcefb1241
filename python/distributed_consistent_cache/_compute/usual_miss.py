"""The usual miss: one caller computes one key, is not nested in a computation, and nothing interferes.

Its steps are native (`src/py/miss/` describes them). A blocking call outside namespaces takes them without Python code,
by a `Recipe`. `try_to_lead` takes them for the other calls. `Computation` continues from any step that finds something
unusual: a waiter, a nested call, an exception, or a value that was not stored.
"""

from __future__ import annotations

import contextvars
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from .._core import CacheError, _Lead
from . import dependencies, markers, nesting
from .computation import Computation
from .dependencies import Dependencies
from .nesting import Frame
from .policy import Policy
from .runner import run_sync
from .singleflight import next_sequence, singleflight_of
from .sync_driver import SyncDriver

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping

    from .._core import Cache, _Fill
    from .driver import Driver

# A cache keeps the recipes of this many TTLs.
_RECIPES_MAX: Final = 64


class Unusual(NamedTuple):
    """The factory has not run. `Computation` must make the call, with this fill if there is one."""

    fill: _Fill | None


class _Replay:
    """The outcome of a factory that has run already."""

    __slots__ = ("_errors", "_value")

    def __init__(self, value: Any, error: BaseException | None) -> None:
        # In a list, so that no frame in the exception's traceback keeps the exception.
        self._value = value
        self._errors = [] if error is None else [error]

    def __call__(self) -> Any:
        if self._errors:
            raise self._errors.pop()
        return self._value


class Recipe:
    """A `Policy` whose TTL is not a function, as the native steps read it. It does not keep its cache alive."""

    __slots__ = (
        *("copy", "extension", "inherit", "on_new", "policy"),
        *("serves_any_hit", "singleflight", "tag_markers", "ttl"),
    )

    variables = nesting._innermost, dependencies._current
    next_sequence: ClassVar[Callable[[], int]] = next_sequence
    run = staticmethod(run_sync)

    def __init__(self, cache: Cache[Any], policy: Policy, copy: bool | None = None) -> None:
        assert not callable(policy.ttl), "a ttl function needs a Computation"
        self.policy = policy
        self.copy = copy
        self.singleflight = singleflight_of(cache)
        self.inherit = policy.inherit
        self.on_new = policy.on_new
        # A memoized result from a server needs another check.
        self.serves_any_hit = policy.function is None and policy.serves_any_hit and not policy.verify
        longest = None if policy.ttl is None else policy.ttl + policy.stale
        self.ttl = policy.storage_ttl if policy.jitter or policy.negative_ttl is not None else longest
        self.tag_markers = tuple(dict.fromkeys(map(markers.tag_key, policy.tags)))
        # The arguments of `_Fill.extend_markers`.
        self.extension: tuple[tuple[str, ...], float, float] | None = None
        if keys := (*policy.path.markers, *self.tag_markers):
            seconds = max(markers.seconds_of(cache, longest), policy.negative_ttl or 0.0)
            self.extension = keys, *markers.extension(seconds)

    def new_scope(self, cache: Cache[Any], key: str) -> tuple[Frame, Dependencies]:
        """Make what a `_Miss` stands in for."""

        def make() -> tuple[Frame, Dependencies]:
            recorded = Dependencies(inherits=self.inherit, function=self.policy.function)
            return Frame(self.singleflight).computing({key}), recorded.recording(cache)

        # The miss is not nested in a computation, but the caller may be.
        return contextvars.Context().run(make)

    def after_factory(
        self, cache: Cache[Any], lead: _Lead, value: Any, error: BaseException | None
    ) -> Coroutine[Any, Any, Any]:
        """Continue a blocking call whose factory has returned or raised."""
        driver = SyncDriver(cache)
        replay = _Replay(value, error)

        async def compute(keys: list[str]) -> Mapping[str, Any]:
            return {keys[0]: await driver.call(replay)}

        return Computation(driver, compute, self.policy).after_factory(lead)

    def after_store(
        self, cache: Cache[Any], lead: _Lead, value: Any, result: bool | Exception
    ) -> Coroutine[Any, Any, Any]:
        """Continue a blocking call whose fill has ended."""
        return _replaying(SyncDriver(cache), self.policy, _Replay(value, None)).after_store(lead, result)


def recipe_of(cache: Cache[Any], ttl: float | None, takeover: float | None = None) -> Recipe:
    """Return the recipe of a call that gives only a TTL. Raises as `Policy.of` does."""
    recipes = singleflight_of(cache).recipes
    recipe: Recipe | None = recipes.get((ttl, takeover))
    if recipe is None:
        if len(recipes) >= _RECIPES_MAX:
            recipes.clear()
        recipe = recipes[ttl, takeover] = Recipe(cache, Policy.of(ttl)._replace(takeover=takeover))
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
    lead = _Lead(driver.cache, key, Recipe(driver.cache, policy), driver.new_waiter())
    try:
        if not lead.claim():
            return Unusual(fill)
        if fill is None:
            (fill,) = await driver.begin_fills([key])
        if not fill.is_vacant or (stamps := await _tag_stamps(driver, policy.tags) if policy.tags else []) is None:
            return Unusual(fill)
        lead.enter(fill, stamps)
        try:
            value = await driver.call(factory)
        except BaseException as error:  # noqa: BLE001 - raised again
            lead.exit()
            replay = _Replay(None, error)
        else:
            replay = _Replay(value, None)
            if lead.stage(value):
                result = await _end(driver, fill)
                if lead.finish(result is True):
                    return value
                return await _replaying(driver, policy, replay).after_store(lead, result)
        return await _replaying(driver, policy, replay).after_factory(lead)
    except BaseException:
        if fill is not None:
            fill.abandon()
        raise
    finally:
        lead.leave()


async def _tag_stamps(driver: Driver, tags: tuple[str, ...]) -> list[tuple[str, bool, int]] | None:
    """Return the argument of `_Lead.enter`, or None if a marker cannot be stored."""
    names = dict.fromkeys(map(markers.stored_tag, tags))
    known = await markers.tag_stamps(driver, names)
    return [(markers.tag_key(name), *known[name]) for name in names] if len(known) == len(names) else None


async def _end(driver: Driver, fill: _Fill) -> bool | Exception:
    try:
        return (await driver.end_fills([fill]))[0]
    except CacheError as error:
        return error
