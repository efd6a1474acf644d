"""What a process tells of itself, gathered in memory and handed to the store by a thread, every few seconds."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.domain.effect import bounded
from outbox_core.domain.errors import OutboxError, UnreachableError
from outbox_core.domain.overview import REST, Raised
from outbox_core.domain.throttle import LogThrottle

if TYPE_CHECKING:
    from outbox_core.ports.metrics import MetricsStore
    from outbox_core.ports.runtime import Clock
    from outbox_core.ports.telemetry import Alarm, Count

FLUSH_S = 10.0
MOST_LABELS = 100
"""Labels of one count that are told apart; what comes after them counts under `REST`."""

MOST_ALARMS = 100
MOST_SUBJECT_CHARS = 300
_ALARM_AGAIN = timedelta(minutes=1)
_log = logging.getLogger("outbox.meters")


class StoredMeters:
    """Implements ports.telemetry.Meters. Made in each process anew: its thread does not survive a fork.

    No call waits for the store, and none raises. A kill loses what was counted since the last flush, at most FLUSH_S;
    so does an addition whose answer is lost, since it may have happened: a count never says more than there was. What
    was not sent is handed on by a later flush, and alarms are told again.
    """

    def __init__(self, figures: MetricsStore, clock: Clock, *, every_s: float | None = FLUSH_S) -> None:
        """Have a thread hand on what was gathered each `every_s` seconds; where that is None, `flush` alone does."""
        self._figures = figures
        self._clock = clock
        self._every_s = every_s
        self._lock = threading.Lock()
        self._flushing = threading.Lock()
        self._counts: dict[tuple[str, str], float] = defaultdict(float)
        self._labels: dict[str, set[str]] = defaultdict(set)
        self._alarms: dict[tuple[str, str], Raised] = {}
        self._told = LogThrottle(_ALARM_AGAIN)
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """See the port."""
        with self._lock:
            known = self._labels[what.value]
            if label not in known:
                if len(known) >= MOST_LABELS:
                    label = REST
                known.add(label)
            self._counts[what.value, label] += by
            self._begin()

    def alarm(self, alarm: Alarm, subject: str, text: str) -> None:
        """See the port; of one condition the store is told once a minute."""
        subject, text = bounded(subject)[:MOST_SUBJECT_CHARS], bounded(text)
        if not self._told.is_time(f"{alarm.value}|{subject}", self._clock.monotonic()):
            return
        with self._lock:
            if len(self._alarms) < MOST_ALARMS:
                self._alarms[alarm.value, subject] = Raised(alarm=alarm.value, subject=subject, text=text)
            self._begin()

    def flush(self) -> None:
        """Hand on what was gathered; what the store does not take is said in one line."""
        with self._flushing:
            try:
                self._hand_on_alarms()
                self._hand_on_counts()
            except OutboxError as error:
                _log.info("counts of this process were not stored: %s", error)

    def _hand_on_alarms(self) -> None:
        with self._lock:
            alarms, self._alarms = self._alarms, {}
        try:
            if alarms:
                self._figures.raised(alarms.values())
        except OutboxError:
            with self._lock:
                self._alarms = alarms | self._alarms
            raise

    def _hand_on_counts(self) -> None:
        with self._lock:
            counts, self._counts = self._counts, defaultdict(float)
        try:
            if counts:
                self._figures.add(counts)
        except UnreachableError:
            with self._lock:
                for key, by in counts.items():
                    self._counts[key] += by
            raise

    def close(self) -> None:
        """Hand on the rest, and end the thread; a later call counts, and is handed on by the next close alone."""
        self._closed.set()
        self.flush()

    def _begin(self) -> None:
        """Start the thread at the first thing to tell: a process that has none needs none.

        Where the process may have no more threads, the next thing to tell tries again.
        """
        if self._every_s is not None and self._thread is None and not self._closed.is_set():
            thread = threading.Thread(target=self._run, name="outbox-meters", daemon=True)
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._thread = thread

    def _run(self) -> None:
        while not self._closed.wait(self._every_s):
            self.flush()
