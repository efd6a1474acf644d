"""Share one thread and one connection among a process's callbacks for a store's notifications."""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from outbox_core.common.background import OutboxThread

if TYPE_CHECKING:
    from collections.abc import Callable

_log = logging.getLogger("outbox.lifecycle")


class SharedListener(ABC):
    """Its thread runs while there are callbacks."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._callbacks: list[Callable[[str | None], object]] = []
        self._running = False

    def watch(self, callback: Callable[[str | None], object]) -> Callable[[], None]:
        """Call back with each notification's payload, or None if some may have been missed. Return an undo function."""
        with self._lock:
            self._callbacks.append(callback)
            if not self._running:
                OutboxThread(target=self._run, name="outbox-listener", daemon=True).start()
                self._running = True
        return lambda: self._callbacks.remove(callback)

    @abstractmethod
    def _run(self) -> None:
        """Pass notifications to `_call` while `_is_needed`."""

    def _is_needed(self) -> bool:
        with self._lock:
            self._running = bool(self._callbacks)
            return self._running

    def _call(self, payload: str | None) -> None:
        for callback in tuple(self._callbacks):
            try:
                callback(payload)
            except Exception:  # noqa: BLE001 - the other callbacks still need this thread
                _log.exception("a notification callback failed")
