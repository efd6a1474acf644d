"""Let the processes of a busy prefork pool write their steps through the main process, where they share commands.

Each process runs one call, so it has nothing to group. It gets a connection to a thread of the main process, sends an
update, and waits to hear whether that is stored. If not, it repeats the update itself and learns why.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any

from outbox_core.common.background import in_background
from outbox_core.common.process import PerProcess
from outbox_core.engine.mongo.locks import LOCK_WAIT_S
from outbox_core.engine.mongo.shared_writes import shared_writes, write_all

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.mongo.shared_writes import Update

BUSY_PROCESSES = 8
"""With fewer runs than this, the detour costs more than the shared commands save."""

_LONGEST_WRITE_S = 3 * LOCK_WAIT_S


class StepWrites:
    """Create it in the main process, before the pool forks. A spawned process does not inherit it."""

    def __init__(self, effects: Callable[[], Any]) -> None:
        """`effects` returns the collection."""
        self._effects = effects
        self._main_pid = os.getpid()
        self._registered, self._registrations = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for end in (self._registered, self._registrations):
            end.settimeout(None)  # The application may have set a default.
        self._is_serving = False
        self._idle = PerProcess[list[Connection]](list)

    # In the main process

    def serve(self) -> None:
        """Accept the connections of pool processes from now on. Further calls have no effect."""
        if not self._is_serving:
            in_background("accepting steps", self._accept)
            self._is_serving = True

    def _accept(self) -> None:
        with self._registered:
            while descriptors := socket.recv_fds(self._registered, 1, 1)[1]:
                os.set_inheritable(descriptors[0], False)
                with suppress(RuntimeError):  # There are too many threads, and the connection is closed.
                    in_background("writing steps", partial(self._write_for, Connection(descriptors[0])))

    def _write_for(self, process: Connection) -> None:
        with process, suppress(OSError, EOFError):  # The process has exited, or was interrupted.
            while True:
                process.send(self._write(process.recv()))

    def _write(self, update: Update) -> bool:
        with suppress(Exception):  # The process gets the error when it repeats the update.
            effects = self._effects()
            alone: list[bool] = []
            shared_writes.get().write(effects, update, lambda: alone.append(write_all(effects, [update])))
            return all(alone)
        return False

    def close(self) -> None:
        """Stop accepting connections."""
        with self._registrations:
            if self._is_serving:
                self._registrations.send(b".")
            else:
                self._registered.close()

    # In a pool process

    def send(self, update: Update) -> bool:
        """Return whether the main process has stored an update. Once this has ended, that no longer tries to."""
        idle = self._idle.get()
        with suppress(OSError, EOFError):
            try:
                main = idle.pop()
            except IndexError:
                main = self._connect()
            try:
                main.send(update)
                is_stored = self._answer(main)
            except BaseException:  # After a time limit, the task may store another step at this position.
                with main:
                    main.poll(_LONGEST_WRITE_S)
                raise
            idle.append(main)
            return is_stored
        return False

    def _answer(self, main: Connection) -> bool:
        while not main.poll(1):
            if os.getppid() != self._main_pid:  # It has died, but other processes may have inherited its end.
                raise EOFError
        return bool(main.recv())

    def _connect(self) -> Connection:
        own, other = socket.socketpair()
        with own, other:
            own.settimeout(None)
            other.settimeout(None)
            socket.send_fds(self._registrations, [b"."], [other.fileno()])
            return Connection(own.detach())


step_writes: dict[str, StepWrites] = {}
"""Those of each worker, by the worker's name."""
