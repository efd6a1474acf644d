"""Let work continue after MongoDB's clock has gone back."""

from __future__ import annotations

import logging
import math
from collections import Counter
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE, Timed
from outbox_core.errors import AccessDeniedError, TransientError
from outbox_core.operations.health.store.future_times import MongoFutureTimes
from outbox_core.tasks.periodic.rewinding import rewinding
from outbox_core.tasks.periodic.store import MongoTaskSchedules

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

_log = logging.getLogger("outbox.repair")

_PAGE = 250
_INTERVAL_S = 5.0
_UNNOTICED = timedelta(minutes=1)
"""How long workers may have gone on changing calls before they noticed a step."""

_AFTERMATH_S = 90.0
"""For a while, senders go on from an earlier reading of the clock, and transactions commit with earlier times."""


class ClockSteps:
    """Corrects stored times when the worker starts, and for a while after it has seen the clock go back.

    Otherwise it sends no command. Any number of workers may correct at once, and one that starts completes the
    correction of one that was killed.
    """

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._offset_s = -math.inf
        """The server's time minus this process's monotonic time, at the last poll."""
        self._correct_at = -math.inf
        self._repeat_until = -math.inf
        self._schedules_after: str | None = None
        """During a pass over all schedules, the id of the last one that it has read."""
        self._needs_pass = False
        self._lines_are_late = False

    def note_polled(self, *, tick_is_ahead: bool) -> None:
        """Compare the server's clock with this process's. The poll has just read it."""
        now = self._runtime.clock.monotonic()
        offset_s = self._store.maintenance.estimated_now().timestamp() - now
        has_gone_back = offset_s < self._offset_s - CLOCK_TOLERANCE.total_seconds()
        self._offset_s = offset_s
        if has_gone_back or tick_is_ahead:
            self._correct_at = min(self._correct_at, now)
            self._repeat_until = now + _AFTERMATH_S
            self._needs_pass = True
            self._lines_are_late = True

    @property
    def is_due(self) -> bool:
        """Whether `correct` has something to do."""
        return self._schedules_after is not None or self._runtime.clock.monotonic() >= self._correct_at

    def correct(self) -> None:
        """Correct what is ahead. What fails, and the schedules that do not fit into SLICE_TIME, are left for later."""
        if not self.is_due:
            return
        now = self._runtime.clock.monotonic()
        corrected: Counter[str] = Counter()
        if now >= self._correct_at:
            is_after_step = now < self._repeat_until
            self._correct_at = now + _INTERVAL_S if is_after_step else math.inf
            for kind in Timed:
                if self._runtime.stopping():
                    return
                with self._retried_later():
                    corrected[kind.value] = self._correct(kind, is_after_step=is_after_step)
            self._lines_are_late |= corrected[Timed.LIMITS.value] > 0
            with self._retried_later():
                corrected["keys with parked calls"] = self._wake_lines()
            with self._retried_later():
                self._plan_pass()
        with self._retried_later():
            corrected["schedules"] = self._continue_pass()
        if counts := ", ".join(f"{name}: {count}" for name, count in corrected.items() if count):
            _log.warning("MongoDB's clock has gone back; corrected the times that were in its future (%s)", counts)

    def _correct(self, kind: Timed, *, is_after_step: bool) -> int:
        now = self._store.maintenance.now()
        return self._store.part(MongoFutureTimes).correct(kind, now, now - _UNNOTICED if is_after_step else None)

    def _wake_lines(self) -> int:
        if not self._lines_are_late:
            return 0
        woken = self._store.part(MongoFutureTimes).wake_lines(self._store.maintenance.now())
        self._lines_are_late = False
        return woken

    @contextmanager
    def _retried_later(self) -> Iterator[None]:
        """A locked document of one kind must not keep the others from being corrected."""
        try:
            yield
        except AccessDeniedError:
            pass  # `outbox doctor` reports missing privileges.
        except TransientError as error:
            _log.debug("the check for times in MongoDB's future will be repeated: %s", error)
            self._correct_at = min(self._correct_at, self._runtime.clock.monotonic() + _INTERVAL_S)

    def _plan_pass(self) -> None:
        """Read all schedules once after a step of the clock, and otherwise only if one of a sample is ahead."""
        if self._schedules_after is not None:
            return
        if not self._needs_pass:
            sample = self._store.part(MongoFutureTimes).sample_schedules()
            now = self._store.maintenance.now()
            if not any(rewinding(document, now, "") for document in sample):
                return
        self._needs_pass = False
        self._schedules_after = ""

    def _continue_pass(self) -> int:
        runtime = self._runtime
        schedules = self._store.part(MongoTaskSchedules)
        deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
        corrected = 0
        while self._schedules_after is not None and runtime.clock.monotonic() < deadline:
            page = schedules.page("", self._schedules_after, _PAGE)
            now = self._store.maintenance.now()
            revision = runtime.entropy.token()
            changes = [(read, values) for read in page if (values := rewinding(read, now, revision))]
            if changes and not schedules.update(changes):
                continue  # Another process has changed one of them.
            corrected += len(changes)
            self._schedules_after = page[-1]["_id"] if len(page) == _PAGE else None
        return corrected
