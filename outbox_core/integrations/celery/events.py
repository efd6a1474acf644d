"""Report runs of tasks and bots as Celery task events, so that Flower shows them under their own names."""

from __future__ import annotations

import json
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from celery.events import Event
from celery.utils.saferepr import saferepr

from outbox_core.adapters.system import call_after_fork
from outbox_core.domain.effect_lifecycle import DONE, DROP, State
from outbox_core.domain.redaction import redact, redact_value
from outbox_core.integrations.celery.hints import connection_of
from outbox_core.ports.telemetry import RunEvents

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.domain.effect import Effect, Settlement
    from outbox_core.integrations.celery.running import AppTasks

FLUSH_S = 0.5
SUCCESSES_PER_SECOND, SUCCESS_BURST = 10, 200
"""Each process reports this many quick first-time successes. Slow, retried and failed runs are always reported."""

_CAPACITY = 10_000
_RUNS_PER_MESSAGE = 100
_UNSETTLED_S = 300
_MAX_REPR_CHARS = 1_024
_HEADER = "outbox_events"
_logger = logging.getLogger("outbox.events")


@dataclass(slots=True)
class _Run:
    effect: Effect
    name: str
    started: float
    ended: float | None = None
    result: str | None = None
    announced: bool = False


class TaskEvents(RunEvents):
    """A background thread publishes the events in batches, and drops them on failure."""

    def __init__(self, worker: AppTasks) -> None:
        self._worker = worker
        self._enabled = False
        self._reset()
        call_after_fork(self._reset)

    def _reset(self) -> None:
        self._lock, self._flushing = threading.Lock(), threading.Lock()
        self._running: dict[str, _Run] = {}
        self._settled: list[tuple[_Run, Settlement]] = []
        self._allowance = float(SUCCESS_BURST)
        self._dispatcher: Any = None
        self._started = False

    @staticmethod
    def tell_pool(sender: Any, request: Any, **_: object) -> None:
        """Note in each hint whether the worker sends task events. Flower turns them on only in the main process."""
        if request is not None and request.name.startswith("outbox."):
            events = sender.event_dispatcher
            request.request_dict[_HEADER] = bool(events and events.enabled and "task" in (events.groups or ["task"]))

    def follow_worker(self, request: Any) -> None:
        """Read what `tell_pool` noted, before the hint runs."""
        self._enabled = request.get(_HEADER) is True
        if self._enabled and not self._started:
            with self._flushing, suppress(RuntimeError):  # No thread can start; the next hint tries again.
                threading.Thread(target=self._run, name="outbox-events", daemon=True).start()
                self._started = True

    def started(self, effect: Effect, name: str) -> None:
        """See the port."""
        if self._enabled:
            with self._lock:
                self._running[effect.effect_id] = _Run(effect, name, time.time())

    def ended(self, effect: Effect, result: str | None = None) -> None:
        """See the port."""
        if run := self._running.get(effect.effect_id):
            run.ended, run.result = run.ended or time.time(), result

    def settled(self, effect: Effect, settlement: Settlement) -> None:
        """See the port."""
        with self._lock:
            run = self._running.pop(effect.effect_id, None)
            if run is None:
                if not self._enabled or (settlement.edge is not DROP and settlement.edge.target is not State.FAILED):
                    return
                run = _Run(effect, effect.bot_id or effect.kind, time.time())
            # Flower may already show an announced or retried run, which must not stay unfinished there.
            if settlement.edge.target is State.DONE and not run.announced and effect.claims == 1:
                if self._allowance < 1:
                    return
                self._allowance -= 1
            if len(self._settled) < _CAPACITY:
                self._settled.append((run, settlement))

    def _run(self) -> None:
        while True:
            time.sleep(FLUSH_S)
            self.flush(hold_s=3 * FLUSH_S)

    def flush(self, hold_s: float = 0) -> None:
        """Publish the settled runs, and announce those that have been running for a while. Never raises.

        The last of several attempts waits `hold_s` from its start. Another process may still have to report an earlier
        attempt, and Flower would let that retry replace the final state.
        """
        with self._flushing:
            with self._lock:
                now, waiting, self._settled = time.time(), self._settled, []
                settled: list[tuple[_Run, Settlement]] = []
                for run, settlement in waiting:
                    last = run.effect.claims > 1 and settlement.edge.target in (State.DONE, State.FAILED)
                    (self._settled if last and 0 <= now - run.started < hold_s else settled).append((run, settlement))
                self._allowance = min(SUCCESS_BURST, self._allowance + SUCCESSES_PER_SECOND * FLUSH_S)
                # A run that was fenced out is never settled here.
                self._running = {
                    key: run for key, run in self._running.items() if now - (run.ended or now) < _UNSETTLED_S
                }
                slow = [run for run in self._running.values() if not run.announced and now - run.started > FLUSH_S]
                for run in slow:
                    run.announced = True
            runs: list[tuple[_Run, Settlement | None]] = [*settled, *((run, None) for run in slow)]
            try:
                for start in range(0, len(runs), _RUNS_PER_MESSAGE):
                    self._publish(
                        [one for run in runs[start : start + _RUNS_PER_MESSAGE] for one in self._events(*run)]
                    )
            except Exception as error:  # noqa: BLE001 - monitoring must not affect work
                _logger.info("task events were dropped: %s", type(error).__name__)
                dispatcher, self._dispatcher = self._dispatcher, None
                with suppress(Exception):
                    dispatcher.connection.release()

    def _publish(self, events: list[dict[str, Any]]) -> None:
        app = self._worker.app
        sender = self._dispatcher = self._dispatcher or app.events.Dispatcher(connection_of(app), self._worker.hostname)
        sender.producer.publish(
            events,
            routing_key="task.multi",
            declare=[sender.exchange],
            headers=sender.headers,
            delivery_mode=sender.delivery_mode,
            retry=True,  # The broker may have closed an idle connection.
            retry_policy={"max_retries": 1, "interval_start": 0},
        )

    def _events(self, run: _Run, settlement: Settlement | None) -> Iterator[dict[str, Any]]:
        effect, call = run.effect, run.effect.call
        if not getattr(self._worker.app.tasks.get(run.name), "send_events", True):
            return
        common = {"uuid": effect.event_id if call else effect.effect_id, "hostname": self._worker.hostname}
        if settlement is None or not run.announced:
            retries = effect.attempts + (call.retries if call else 0)
            yield Event(
                "task-received", timestamp=run.started, name=run.name, retries=retries, **_call(effect), **common
            )
            yield Event("task-started", timestamp=run.started, **common)
        if settlement is None:
            return
        ended = run.ended or run.started
        fields: dict[str, Any] = {**common, "timestamp": ended, "runtime": ended - run.started}
        if settlement.edge is DONE or settlement.outcome == "ignored":
            result = _shown(settlement.run.result) if settlement.run else run.result and redact(run.result)
            yield Event("task-succeeded", result=result, **fields)
        elif settlement.edge is DROP:
            yield Event(
                "task-revoked", terminated=False, signum=None, expired=settlement.outcome == "expired", **fields
            )
        else:
            kind = "task-failed" if settlement.edge.target is State.FAILED else "task-retried"
            yield Event(kind, exception=settlement.error, traceback=settlement.traceback, **fields)


def _call(effect: Effect) -> dict[str, Any]:
    """Describe a task's call, or the event that a bot runs for."""
    if effect.call is None:
        event = {"tenant": effect.tenant_id, "type": effect.attributes.type, "subject": effect.attributes.subject}
        return {"args": "()", "kwargs": _shown(event)}
    request = read_message(effect.call.message)
    arguments = {name: _shown(request.get(name)) for name in ("args", "kwargs")}
    return {**arguments, **{name: request.get(name) for name in ("root_id", "parent_id", "eta")}}


def read_message(message: object) -> dict[str, Any]:
    """Read a stored call for display. `argsrepr` and `kwargsrepr` replace the arguments, which they exist to hide."""
    try:
        request = dict(json.loads(str(message), object_hook=lambda value: value.get("__value__", value)))
    except (ValueError, TypeError):
        return {}
    return request | {name: request[f"{name}repr"] for name in ("args", "kwargs") if f"{name}repr" in request}


def _shown(value: object) -> str:
    return str(saferepr(redact_value(value), _MAX_REPR_CHARS))
