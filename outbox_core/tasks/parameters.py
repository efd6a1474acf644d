"""The names of a task's parameters, for the calls whose senders did not know them. Masking and search need them."""

from __future__ import annotations

import json
import math
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.workers import CODE_FIELDS
from outbox_core.errors import AccessDeniedError
from outbox_core.tasks.display import PARAMETERS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.registry import Tasks

_REPORTS_KEPT_S = 5.0


class KnownParameters:
    """Finds the names in this process's `tasks`, or else in workers' reports. Each method may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self.tasks: Tasks = {}
        self._workers = store.workers
        self._clock = store.clock
        self._reported: Mapping[str, Sequence[str]] = {}
        self._read_at = -math.inf

    def in_effect(self, effect: StoredEffect) -> StoredEffect:
        """Return an effect whose call names its parameters, if they are known."""
        return effect.with_message(self.in_message(effect.name, effect.message)) if effect.message else effect

    def in_message(self, name: str, message: str) -> str:
        """Return the stored call of a task with the names of its parameters, if they are known."""
        if f'"{PARAMETERS}":' in message or is_built_in(name):
            return message
        args = read_message(message).get("args")
        names = self._of(name)[: len(args)] if isinstance(args, list) and args else ()
        return json.dumps({**json.loads(message), PARAMETERS: names}, separators=(",", ":")) if names else message

    def _of(self, name: str) -> Sequence[str]:
        if handler := self.tasks.get(name):
            return handler.parameters
        if self._clock.monotonic() - self._read_at >= _REPORTS_KEPT_S:
            with suppress(AccessDeniedError):
                workers = self._workers.all(without={*CODE_FIELDS} - {"parameters"})
                oldest_first = sorted(workers, key=lambda worker: worker.started_at)
                self._reported = {task: names for one in oldest_first for task, names in one.parameters.items()}
            self._read_at = self._clock.monotonic()
        return self._reported.get(name, ())
