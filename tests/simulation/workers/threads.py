"""Threads that take turns on a virtual clock, so that one seed always gives the same order of their steps."""

import heapq
import itertools
import math
from datetime import timedelta
from types import SimpleNamespace

from greenlet import GreenletExit, getcurrent, greenlet

from outbox_core.local.memory.clock import MemoryClock

_TURN_S = 0.0001
"""The least time between two turns of a thread."""


class _Thread(greenlet):
    """A thread of some process. A bare greenlet would be taken for one that a task beside it has started."""


class Process:
    """A group of threads that can be killed or frozen together, also through their `parent`."""

    def __init__(self, name, parent=None):
        self.name = name
        self.root = parent.root if parent else self
        self.killed = False
        self.frozen_until = 0.0
        self.cut_off_until = 0.0

    @property
    def is_dead(self):
        return self.killed or self.root.killed


class Scheduler(MemoryClock):
    """Also the clock of the server and of every process. A thread runs until it sleeps or waits."""

    def __init__(self):
        super().__init__(frozen=True)
        self._main = getcurrent()
        self._queue = []
        self._order = itertools.count()
        self._threads = []
        self._closed = False

    @property
    def process(self):
        """The process of the running thread, or None for the test's own code."""
        return getattr(getcurrent(), "process", None)

    def spawn(self, process, target):
        thread = _Thread(target, self._main)
        thread.process = process
        self._threads.append(thread)
        self.wake(thread)
        return thread

    def wake(self, thread, delay_s=0.0):
        """Give a thread its next turn after a delay, instead of the turn that it was waiting for."""
        thread.turn = next(self._order)
        heapq.heappush(self._queue, (self.monotonic() + max(delay_s, _TURN_S), thread.turn, thread))

    def sleep(self, seconds):
        if self._closed:
            raise GreenletExit
        self.wake(getcurrent(), seconds)
        self._main.switch()

    def run_for(self, seconds):
        end = self.monotonic() + seconds
        while self._queue and self._queue[0][0] <= end:
            at, turn, thread = heapq.heappop(self._queue)
            if turn != thread.turn or thread.dead or thread.process.is_dead:
                continue
            self._advance_to(at)
            if (frozen_s := thread.process.root.frozen_until - at) > 0:
                self.wake(thread, frozen_s)
            else:
                thread.switch()
        self._advance_to(end)

    def _advance_to(self, moment):
        self.advance(timedelta(seconds=max(0.0, moment - self.monotonic())))

    def close(self):
        """Unwind the threads that are still waiting."""
        self._closed = True
        for thread in self._threads:
            if thread:
                thread.throw()

    def threading(self, real):
        """Return a replacement for the `threading` module. Its RLock is real, because none is held during a wait."""
        return SimpleNamespace(
            Event=lambda: Event(self),
            Lock=lambda: Lock(self),
            RLock=real.RLock,
            Thread=lambda target, args=(), **_: Thread(self, lambda: target(*args)),
        )


class Event:
    def __init__(self, scheduler):
        self._scheduler = scheduler
        self._set = False
        self._waiting = []

    def is_set(self):
        return self._set

    def set(self):
        self._set = True
        for thread in self._waiting:
            self._scheduler.wake(thread)

    def clear(self):
        """Other threads may run first, as they may between any two statements."""
        self._scheduler.sleep(0)
        self._set = False

    def wait(self, timeout=math.inf):
        if not self._set:
            self._waiting.append(getcurrent())
            self._scheduler.sleep(timeout)
            self._waiting.remove(getcurrent())
        return self._set


class Lock:
    def __init__(self, scheduler):
        self._scheduler = scheduler
        self._held = False

    def acquire(self, *, blocking=True, timeout=math.inf):
        deadline = self._scheduler.monotonic() + timeout
        while self._held:
            if not blocking or self._scheduler.monotonic() >= deadline:
                return False
            self._scheduler.sleep(0.001)
        self._held = True
        return True

    def release(self):
        self._held = False

    def __enter__(self):
        self.acquire()

    def __exit__(self, *_error):
        self.release()


class Thread:
    def __init__(self, scheduler, target):
        self._scheduler = scheduler
        self._target = target
        self._started = False
        self._ended = Event(scheduler)

    def start(self):
        self._started = True
        self._scheduler.spawn(self._scheduler.process, self._run)

    def _run(self):
        self._target()
        self._ended.set()

    def is_alive(self):
        return self._started and not self._ended.is_set()

    def join(self, timeout=math.inf):
        self._ended.wait(timeout)
