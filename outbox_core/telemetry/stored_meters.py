"""Buffer counters and alarms in memory, and write them to the store from a background thread."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import defaultdict, deque
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.background import OutboxThread
from outbox_core.common.ids import is_built_in, task_key
from outbox_core.engine.model.outcomes import ENQUEUED, DropReason, bounded
from outbox_core.engine.model.states import DONE, REFUSE_SIGNAL, RETRY_TASK
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.telemetry.context import LogThrottle
from outbox_core.engine.telemetry.meters import FAILURES_PER_MINUTE, REST, Alarm, Count, Failure, Meters, Raised
from outbox_core.engine.telemetry.task_runs import MAX_SERIES, By, Runs, Series
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.errors import OutboxError, UnreachableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.telemetry.meters import Target, WorkflowOutcome
    from outbox_core.engine.telemetry.task_runs import Timing
    from outbox_core.telemetry.metrics import MeterWrites


FLUSH_S = 10.0
MAX_LABELS = 100
"""Maximum distinct labels per counter. Further labels are counted under `REST`."""

MAX_ALARMS = 100
MAX_SUBJECT_CHARS = 300
_ALARM_INTERVAL = timedelta(minutes=1)
_ENDED_BY_TASK = (DropReason.IGNORED.value, DropReason.REPLACED.value)
_log = logging.getLogger("outbox.meters")


class StoredMeters(Meters):
    """Buffers counters and alarms for the store. Create one per process: its thread does not survive a fork.

    Recording never waits for the store or raises. Counters never overcount, but a kill loses up to FLUSH_S of counts,
    and a write whose response is lost is not retried. Unsent counts and failed alarm writes are retried at the next
    flush.
    """

    def __init__(self, store: Callable[[], MeterWrites], clock: Clock, *, every_s: float | None = FLUSH_S) -> None:
        """Flush every `every_s` seconds, or only on request if it is None.

        `store` is called only when there is something to write, so a process that counts nothing does not load it.
        """
        self._store = store
        self._clock = clock
        self._every_s = every_s
        self._lock = threading.Lock()
        self._flushing = threading.Lock()
        self._counts: dict[tuple[str, str], float] = defaultdict(float)
        self._labels: dict[str, set[str]] = defaultdict(set)
        self._alarms: dict[tuple[str, str], Raised] = {}
        self._done = self._failed = 0
        self._failures: deque[Failure] = deque(maxlen=FAILURES_PER_MINUTE)
        self._runs: dict[tuple[Series, ...], Runs] = defaultdict(Runs)
        self._series: dict[By, set[str]] = {by: set() for by in By}
        self._alarm_throttle = LogThrottle(_ALARM_INTERVAL)
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """Add to a counter's buffer."""
        with self._lock:
            labels = self._labels[what.value]
            if label not in labels:
                if len(labels) >= MAX_LABELS:
                    label = REST
                labels.add(label)
            self._counts[what.value, label] += by
            self._ensure_thread()

    def settled(self, effect: Effect, settlement: Settlement, timing: Timing | None = None) -> None:
        """Count the settlement by edge, and in the recent activity."""
        edge = settlement.edge
        self.count(Count.SETTLED, 1, edge.name)
        awaits_calls = effect.bot_id == UNDO and edge is RETRY_TASK
        failed = edge.remembered and bool(settlement.error) and not awaits_calls
        with self._lock:
            if failed or (timing and settlement.outcome != ENQUEUED):
                self._count_run(effect, settlement, timing, failed=failed)
            if edge is DONE:
                self._done += 1
            elif failed:
                self._failed += 1
                self._failures.append(Failure(effect.effect_id, effect.bot_id or effect.kind, settlement.error[:200]))

    def _count_run(self, effect: Effect, settlement: Settlement, timing: Timing | None, *, failed: bool) -> None:
        """Count a run. A built-in task counts only if it fails, because it is no work of the application."""
        if not failed and is_built_in(effect.bot_id):
            return
        by_name, by_queue = (By.NAME, By.QUEUE) if effect.call else (By.BOT, By.BOT_QUEUE)
        name = effect.bot_id if is_built_in(effect.bot_id) else self._label(by_name, effect.bot_id or effect.kind)
        runs = self._runs[Series(by_name, name), Series(by_queue, self._label(by_queue, effect.queue.name))]
        if failed:
            runs.errors += 1
        elif settlement.edge is DONE or settlement.outcome in _ENDED_BY_TASK:
            runs.succeeded += 1
        if timing is not None:
            runs.wait.observe(timing.wait)
            runs.run.observe(timing.run)

    def left_signal(self, call: NewTask) -> None:
        """Count the call as an error, and in the recent activity."""
        self.count(Count.SETTLED, 1, REFUSE_SIGNAL.name)
        with self._lock:
            queue = self._label(By.QUEUE, StoredQueue.parse(call.queue).name)
            self._runs[Series(By.NAME, call.bot_id), Series(By.QUEUE, queue)].errors += 1
            self._failed += 1
            self._failures.append(Failure(task_key(call.tenant_id, call.task_id), call.bot_id, call.error[:200]))

    def workflow_ended(self, name: str, outcome: WorkflowOutcome, seconds: float) -> None:
        """Add a workflow's duration to the buffer."""
        by = By(outcome)
        with self._lock:
            self._runs[(Series(by, self._label(by, name)),)].run.observe(seconds)
            self._ensure_thread()

    def _label(self, by: By, key: str) -> str:
        known = self._series[by]
        if len(known) < MAX_SERIES:
            known.add(key)
        return key if key in known else REST

    def alarm(self, alarm: Alarm, subject: str, text: str, target: Target | None = None) -> None:
        """Buffer an alarm. Each condition is stored at most once a minute."""
        subject = bounded(subject)[:MAX_SUBJECT_CHARS]
        text = bounded(text)
        target = replace(target, id=bounded(target.id)) if target else None
        if not self._alarm_throttle.is_time(f"{alarm.value}|{subject}", self._clock.monotonic()):
            return
        with self._lock:
            if len(self._alarms) < MAX_ALARMS:
                self._alarms[alarm.value, subject] = Raised(
                    alarm=alarm.value, subject=subject, text=text, target=target
                )
            self._ensure_thread()

    def flush(self) -> None:
        """Write the buffered alarms and counts. Store errors are logged."""
        with self._flushing:
            try:
                self._flush_alarms()
                self._flush_counts()
                self._flush_activity()
                self._flush_runs()
            except OutboxError as error:
                _log.info("counts of this process were not stored: %s", error)

    def _flush_alarms(self) -> None:
        with self._lock:
            alarms = self._alarms
            self._alarms = {}
        try:
            if alarms:
                self._store().raised(alarms.values())
        except OutboxError:
            with self._lock:
                self._alarms = alarms | self._alarms
            raise

    def _flush_counts(self) -> None:
        with self._lock:
            counts = self._counts
            self._counts = defaultdict(float)
        try:
            if counts:
                self._store().add(counts)
        except UnreachableError:
            with self._lock:
                for key, by in counts.items():
                    self._counts[key] += by
            raise

    def _flush_activity(self) -> None:
        with self._lock:
            done = self._done
            failed = self._failed
            failures = list(self._failures)
            self._done = self._failed = 0
            self._failures.clear()
        if done or failed:
            self._store().add_activity(done, failed, failures)

    def _flush_runs(self) -> None:
        with self._lock:
            buffered = self._runs
            self._runs = defaultdict(Runs)
        runs: dict[Series, Runs] = defaultdict(Runs)
        for groups, ended in buffered.items():
            for series in groups:
                runs[series].add(ended)
        if runs:
            self._store().add_runs(runs)

    def close(self) -> None:
        """Flush and stop the thread. Later counts are buffered until the next `flush` or `close`."""
        self._closed.set()
        self.flush()

    def _ensure_thread(self) -> None:
        """Start the thread on first use. If the thread limit is reached, the next call retries."""
        if self._every_s is not None and self._thread is None and not self._closed.is_set():
            thread = OutboxThread(target=self._run, name="outbox-meters", daemon=True)
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._thread = thread

    def _run(self) -> None:
        while not self._closed.wait(self._every_s):
            self.flush()
