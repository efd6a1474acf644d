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
_DESCRIPTOR_SHARE = 0.75
_STOP = b"x"


class MainProcessWriter:
    """Create it in the main process, before the pool forks. A spawned process does not inherit it."""

    def __init__(self, effects: Callable[[], Any]) -> None:
        """`effects` returns the collection."""
        self._effects = effects
        self._main_pid = os.getpid()
        self._registered, self._registrations = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for end in (self._registered, self._registrations):
            end.settimeout(None)  # The application may have set a default.
        self._is_serving = False
        self._idle = PerProcess[list[Connection | None]](lambda: [None])
        """The connection of a pool process while it is not in use, or None until it has one."""

    # In the main process

    def serve(self) -> None:
        """Accept the connections of pool processes from now on. Further calls have no effect."""
        if not self._is_serving:
            in_background("accepting steps", self._accept)
            self._is_serving = True

    def _accept(self) -> None:
        """If descriptors or threads are scarce, close the connection, so that its process writes for itself."""
        with self._registered:
            while (received := socket.recv_fds(self._registered, 1, 1))[0] != _STOP:
                for descriptor in received[1]:
                    os.set_inheritable(descriptor, False)
                    process = Connection(descriptor)
                    with suppress(RuntimeError):
                        if descriptor < _DESCRIPTOR_SHARE * os.sysconf("SC_OPEN_MAX"):
                            in_background("writing steps", partial(self._write_for, process))
                            continue
                    process.close()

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
                self._registrations.send(_STOP)
            else:
                self._registered.close()

    # In a pool process

    def send(self, update: Update) -> bool:
        """Pass an update to the main process, and return whether it was stored.

        When this returns or raises, the main process has finished with the update, so a later write cannot overtake it.
        A process has one connection. Its further concurrent steps are refused, and share writes among themselves.
        """
        idle = self._idle.get()
        try:
            main = idle.pop()
        except IndexError:
            return False
        kept = None
        try:
            with suppress(ConnectionError, EOFError):
                main = main or self._connect()
                main.send(update)
                is_stored = self._answer(main)
                kept = main
                return is_stored
            return False
        finally:
            idle.append(kept)
            if main and not kept:  # After a time limit, the task may store another step at this position.
                with main:
                    main.poll(_LONGEST_WRITE_S)

    def _answer(self, main: Connection) -> bool:
        while not main.poll(1):
            if os.getppid() != self._main_pid:  # It has died, but other processes may have inherited its end.
                raise EOFError
        return bool(main.recv())

    def _connect(self) -> Connection:
        try:
            own, other = socket.socketpair()
            with own, other:
                own.settimeout(None)
                other.settimeout(None)
                socket.send_fds(self._registrations, [b"."], [other.fileno()])
                return Connection(own.detach())
        except OSError as error:  # Such as a lack of descriptors.
            raise ConnectionError from error


step_writes: dict[str, MainProcessWriter] = {}
"""Those of each worker, by the worker's name."""
