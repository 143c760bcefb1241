"""What the tasks of an event loop and the servers of a cache have to say to each other.

task  begins a conversation, and sleeps               loop  watches one descriptor, which stands for all connections
 ^                                                     |
 +---- is woken when its answer is there  <--  a turn: sends what tasks have left, reads what has arrived

A loop has connections of its own, and no thread. They end with it, and with the cache.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from asyncio import AbstractEventLoop, Future, get_running_loop
from typing import Any, TypeVar, cast

from .._core import Cache, _Answer, _Conversations

if sys.platform == "win32":
    from .thread_fallback import InThreads

_Result = TypeVar("_Result")


class Conversations:
    """Those of one event loop with the servers of one cache. The loop keeps them, for as long as it is open."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        """For this loop, which runs."""
        self.native = _Conversations()
        self.loop = weakref.ref(loop)
        # Tasks, by the numbers of their answers.
        self._sleeping: dict[int, Future[None]] = {}
        self._is_turn_due = self._is_timed = self._is_ending = False
        loop.add_reader(self.native.fileno(), self._turn)

    async def end(self, answer: _Answer[_Result]) -> _Result:
        """Return what a call came to, as soon as it is there."""
        while True:
            if answer.number is not None:
                await self._until_there(answer.number)
            result = answer.take()
            if not isinstance(result, _Answer):
                return result
            # Of many entries some are done.
            answer = result

    async def _until_there(self, number: int) -> None:
        loop = self.loop()
        assert loop is not None, "it runs"
        if not self._is_turn_due:
            # What other tasks begin until then leaves together with this.
            self._is_turn_due = True
            loop.call_soon(self._turn)
        self._sleeping[number] = future = loop.create_future()
        try:
            await future
        except BaseException:
            self._sleeping.pop(number, None)
            self.native.leave(number)
            raise

    def _turn(self) -> None:
        self._is_turn_due = False
        answered, due = self.native.turn()
        for number in answered:
            future = self._sleeping.pop(number, None)
            if future is not None and not future.done():
                future.set_result(None)
        if due is not None and not self._is_timed:
            self._is_timed = True
            get_running_loop().call_later(due, self._turn_in_time)
        if self._is_ending:
            self.leave()

    def _turn_in_time(self) -> None:
        self._is_timed = False
        self._turn()

    def leave(self) -> None:
        """Have the loop forget them, as soon as no task sleeps."""
        self._is_ending = True
        loop = self.loop()
        if not self._sleeping and loop is not None:
            loop.remove_reader(self.native.fileno())


class Loops:
    """The event loops in which a cache is used."""

    def __init__(self) -> None:
        """None yet."""
        # By the ids of the loops.
        self._all: weakref.WeakValueDictionary[int, Conversations] = weakref.WeakValueDictionary()

    def here(self) -> Conversations:
        """Return the conversations of the loop that runs."""
        loop = get_running_loop()
        known = self._all.get(id(loop))
        if known is None or known.loop() is not loop or not known.native.are_here:
            known = self._all[id(loop)] = Conversations(loop)
        return known

    def leave(self) -> None:
        """Have all loops forget the cache."""
        for known in list(self._all.values()):
            loop = known.loop()
            if loop is not None and known.native.are_here:
                # It may be closed.
                with contextlib.suppress(RuntimeError):
                    loop.call_soon_threadsafe(known.leave)


_LOOPS: weakref.WeakKeyDictionary[Cache[Any], Loops] = weakref.WeakKeyDictionary()


def loops_of(cache: Cache[Any]) -> Loops:
    """Return the loops in which a cache is used: the same, however often it is asked."""
    if sys.platform == "win32":
        return cast("Loops", InThreads())
    known = _LOOPS.get(cache)
    if known is None:
        known = _LOOPS.setdefault(cache, Loops())
        weakref.finalize(cache, known.leave).atexit = False
    return known
