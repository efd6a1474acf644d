"""Write OUTBOX_HEALTH_FILE from a thread of a worker's main process or of beat, for `outbox probe`."""

from __future__ import annotations

import json
import threading
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from celery import signals

from outbox_core.errors import ConfigurationError, OutboxError
from outbox_core.outbox import Outbox
from outbox_core.worker.celery.broker import bounded_connection, check_writable, waiting_in

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.settings import Settings

_INTERVAL_S = 5


class HealthFile:
    """Records when the process was last live and last ready. Raises ConfigurationError if it cannot be written."""

    def __init__(self, app: Any, settings: Settings) -> None:
        self._app = app
        self._settings = settings
        self._path = Path(settings.health_file)
        self._health: dict[str, object] = {"live": 0, "ready": 0, "problem": "it is starting"}
        self._loop_ran = True
        self._received = False
        self._latest_tick_at: float | None = None
        self._store_checked = False
        self._is_started = False
        try:
            self._write()
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"OUTBOX_HEALTH_FILE cannot be written: {error}") from None

    def watch_worker(self, consumer: Any) -> None:
        """Start reporting on a worker, unless that has begun."""
        if self._is_started:
            return
        signals.task_received.connect(self._note_received, weak=False)
        self._start(lambda connection: self._worker_problem(consumer, connection), lambda: _worker_outage(consumer))

    def watch_beat(self, scheduler: Any) -> None:
        """Start reporting on beat."""

        def noted(tick: Callable[..., float | None], /, *args: Any, **options: Any) -> Any:
            self._note_loop()
            self._latest_tick_at = max(self._latest_tick_at or 0, time.time())
            return min(tick(*args, **options) or 0, _INTERVAL_S)

        from outbox_core.worker.celery.internals.beat import wrap_tick  # noqa: PLC0415 - a sender needs none of these

        wrap_tick(scheduler, noted)
        self._start(lambda _: self._beat_problem(), lambda: "")

    def _beat_problem(self) -> str:
        if self._latest_tick_at is None:  # A standby does not tick until it has the lock.
            return ""
        if not self._take_loop_ran():
            return "its scheduler has stopped"
        behind = self._latest_tick_at - time.time()
        return f"its clock has jumped back, so it sends nothing for {behind:.0f} s" if behind > _INTERVAL_S else ""

    def _note_loop(self) -> None:
        self._loop_ran = True

    def _note_received(self, **_kwargs: object) -> None:
        self._received = True

    def _take_loop_ran(self) -> bool:
        ran, self._loop_ran = self._loop_ran, False
        return ran

    def _worker_problem(self, consumer: Any, connection: Any) -> str:
        received, self._received = self._received, False
        busy = bool(consumer.controller.state.reserved_requests)
        if busy and consumer.outbox_feeder.is_stopping():  # A restart would kill the tasks that it is finishing.
            return ""
        tasks = consumer.task_consumer
        responds = self._take_loop_ran() or (busy and type(consumer.pool).__module__.endswith(".solo"))
        consumer.timer.call_after(0, self._note_loop)
        queues = [queue.name for queue in tasks.queues if tasks.consuming_from(queue)] if tasks else []
        if not (responds and queues):
            return "it consumes no queue" if responds else "its event loop has stopped"
        # Ordinary tasks that wait for their rate limit or ETA can use up the prefetch.
        full = any(bucket and bucket.contents for bucket in list(consumer.task_buckets.values()))
        full = full or consumer.qos.value == getattr(consumer.qos, "max_prefetch", None)
        stalled = not (received or busy or full) and any(waiting_in(connection.Producer(), queue) for queue in queues)
        return "it is idle while messages wait in its queues" if stalled else ""

    def _start(self, problem_of: Callable[[Any], str], outage_of: Callable[[], str]) -> None:
        self._is_started = True
        threading.Thread(target=self._run, args=(problem_of, outage_of), name="outbox-health", daemon=True).start()

    def _run(self, problem_of: Callable[[Any], str], outage_of: Callable[[], str]) -> None:
        while True:
            fault = ""
            outage = self._store_problem() or outage_of()
            try:
                with bounded_connection(self._app) as connection:
                    connection.connect()
                    check_writable(connection)
                    fault = problem_of(connection)
            except Exception as error:  # noqa: BLE001 - each transport has its own errors
                outage = f"the broker cannot be reached: {type(error).__name__}"
            passed = [] if fault else ["live"] if outage else ["live", "ready"]
            self._health |= {**dict.fromkeys(passed, time.time()), "problem": fault or outage}
            with suppress(OSError):  # The probe then reports that the file is old.
                self._write()
            time.sleep(_INTERVAL_S)

    def _store_problem(self) -> str:
        """Check until the first success, so that a rollout with wrong settings stops."""
        if not self._store_checked:
            try:
                with closing(Outbox.from_settings(self._settings)) as outbox:  # Short-lived, because workers fork.
                    self._store_checked = not outbox.blocking_schema()
            except OutboxError as error:
                return str(error)
        return "" if self._store_checked else "the schema is not up to date"

    def _write(self) -> None:
        staged = self._path.with_name(f"{self._path.name}.new")
        staged.write_text(json.dumps(self._health), "utf-8")
        staged.replace(self._path)


def _worker_outage(consumer: Any) -> str:
    """Return why a worker is not ready. MongoDB is judged by its polls, which use the connections of its claims."""
    if consumer.outbox_feeder.is_stopping():
        return "it is shutting down"
    service = consumer.outbox_service
    if service is None or service.dispatcher is None:
        return ""
    unanswered_s = service.dispatcher.poller.unanswered_s
    return f"no poll of MongoDB has succeeded for {unanswered_s:.0f} s" if unanswered_s > _INTERVAL_S else ""
