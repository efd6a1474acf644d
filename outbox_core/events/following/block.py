"""The context manager that `follow_events` returns."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import os
import threading
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING

from outbox_core.common.after_fork import resume_in_child
from outbox_core.common.system import SystemClock
from outbox_core.common.user_code import is_async
from outbox_core.errors import InvalidInputError, OutboxError
from outbox_core.events.following.follower import Follower
from outbox_core.events.following.reader import STALL_S
from outbox_core.events.model import wrong_type
from outbox_core.events.subscriptions import Match

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.events.following.follower import Interest
    from outbox_core.events.following.followers import EventFollowers

_CALLS_PER_TURN = 100
"""After this many calls, the event loop's other tasks get a turn, even if the handler never waits."""


_clock = SystemClock()


class Following:
    """Follows events during a `with` or an `async with` block."""

    def __init__(self, followers: Callable[[], EventFollowers], interest: Interest) -> None:
        match: object = interest.match
        if not isinstance(match, Match):
            raise wrong_type("match", "a Match", match)
        _require_function(interest.handler, "handler")
        if interest.on_gap is not None:
            _require_function(interest.on_gap, "on_gap")
        self._followers = followers
        self._interest = interest
        self._in_thread: _InThread | None = None
        self._in_loop: _InLoop | None = None

    def _require_unused(self) -> None:
        if self._in_thread or self._in_loop:
            raise InvalidInputError("this block is already open; call follow_events again for another")

    def __enter__(self) -> None:
        self._require_unused()
        if is_async(self._interest.handler) or is_async(self._interest.on_gap):
            raise InvalidInputError("an async handler or on_gap needs `async with outbox.follow_events(...)`")
        self._in_thread = _InThread(self._followers, self._interest)

    def __exit__(self, *exc: object) -> None:
        block, self._in_thread = self._in_thread, None
        if block is not None:
            block.close()

    async def __aenter__(self) -> None:
        self._require_unused()
        block = _InLoop(await asyncio.to_thread(self._followers), self._interest)
        await block.open()
        self._in_loop = block

    async def __aexit__(self, *exc: object) -> None:
        block, self._in_loop = self._in_loop, None
        if block is not None:
            await block.close()


def _require_function(function: object, name: str) -> None:
    if not callable(function):
        raise wrong_type(name, "a function", function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidInputError(f"{name} must not be a generator, whose body would never run")


class _InThread:
    """An open `with` block. It continues in a forked child, which has a copy of the cache that it maintains."""

    def __init__(self, followers: Callable[[], EventFollowers], interest: Interest) -> None:
        self._find_followers = followers
        self._interest = interest
        self._prepare()
        self._followers.add(self._follower, is_synchronous=True)
        if not self._followers.is_manual:
            _open_blocks.add(self)

    def _prepare(self) -> None:
        self._followers = self._find_followers()
        self._follower = Follower(self._interest, self._followers.deliver_soon)
        self._pid = os.getpid()

    def close(self) -> None:
        _open_blocks.discard(self)
        if self._pid == os.getpid():  # The parent's locks may be held for ever.
            self._followers.remove(self._follower)

    def resume(self) -> None:
        """Follow in a child, as soon as MongoDB answers."""
        self._prepare()
        while self in _open_blocks:
            try:
                self._followers.add(self._follower, is_synchronous=True)
            except OutboxError as error:
                self._follower.note_gap(f"events cannot be read: {error}")
                self._follower.deliver()
                _clock.sleep(STALL_S)
            else:
                self._follower.queue_gap()
                break
        if self not in _open_blocks:
            self.close()


_open_blocks: set[_InThread] = set()


def _resume_after_fork() -> None:
    for block in list(_open_blocks):
        resume_in_child(block.resume)


os.register_at_fork(after_in_child=_resume_after_fork)


class _InLoop:
    """An open `async with` block. Its functions are called by a task in the caller's event loop."""

    def __init__(self, followers: EventFollowers, interest: Interest) -> None:
        self._followers = followers
        self._follower = Follower(interest, self._wake)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.current_thread()
        self._has_calls = asyncio.Event()
        self._is_closing = False

    async def open(self) -> None:
        adding = asyncio.ensure_future(asyncio.to_thread(self._followers.add, self._follower, is_synchronous=False))
        try:
            await asyncio.shield(adding)
        except asyncio.CancelledError:  # The thread cannot be cancelled.
            adding.add_done_callback(lambda _: self._followers.remove(self._follower))
            raise
        self._task = self._loop.create_task(self._deliver(), context=Context())

    def _wake(self, _follower: Follower) -> None:
        if threading.current_thread() is self._thread:  # Under the test kit, one `await` then makes the calls.
            self._has_calls.set()
            return
        with suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(self._has_calls.set)

    async def _deliver(self) -> None:
        for count in itertools.count(1):
            self._has_calls.clear()
            if not await self._follower.deliver_next():
                if self._is_closing:
                    return
                await self._has_calls.wait()
            elif count % _CALLS_PER_TURN == 0:
                await asyncio.sleep(0)

    async def close(self) -> None:
        self._is_closing = True
        try:
            if self._followers.is_manual:  # A test expects the events that it has drained.
                self._has_calls.set()
                await self._task
        finally:
            self._followers.remove(self._follower)
            self._task.cancel()
        await asyncio.wait([self._task])
        self._followers.raise_if_failed()
