"""Store a worker's report about itself, and terminate the tasks that operators have asked to end.

Both go through MongoDB, so operators need no access to the broker. Workers also learn of each other from the reports.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.workers import RECORD_INTERVAL, SILENT_AFTER, limit_fields
from outbox_core.engine.mongo.client import compressed
from outbox_core.engine.run.loop import REST_S, Loop
from outbox_core.engine.run.revoked_runs import revoked_runs
from outbox_core.errors import AccessDeniedError, OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.workers import WorkerReport
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.finding import WorkFinder
    from outbox_core.engine.store.workers import MongoWorkers

_log = logging.getLogger("outbox.dispatcher")

_STEP_S = 0.25
_TERMINATE_CHECK_S = 1.0
"""The time between checks for terminations, and the age from which a job is checked. Quicker jobs cost no command."""

_STEADY_S = 2.0
"""A change of the running count is recorded early once it has lasted this long."""

_LAST_REPORT_S = 2.0


class Oversight:
    """The thread that reports and terminates. It is separate so that its commands never delay a lease's renewal."""

    def __init__(
        self,
        workers: MongoWorkers,
        finder: WorkFinder,
        runtime: EngineRuntime,
        held: HeldJobs,
        pool: Pool,
        peers: Peers,
    ) -> None:
        self.describe_features: Callable[[], dict[str, Any]] = dict
        """Returns the fields of the report that the features provide."""
        self.on_offered: Callable[[], object] = lambda: None
        """Called after a report from which other workers may learn that this one can run more."""
        self._workers = workers
        self._finder = finder
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._peers = peers
        self._terminated: set[Job] = set()
        self._checked_at = -math.inf
        self._recorded: WorkerReport | None = None
        self._recorded_at = -math.inf
        self._code: dict[str, Any] = {}
        self._running = (0, 0)
        self._running_since = 0.0
        self._denied = False
        self.on_topics_left: Callable[[Collection[str]], object] = lambda _: None
        """Called after a report, with the topics (see `peers.py`) that only the previous report had."""
        self.loop = Loop("reporting to operators", self._step, busy_wait_s=_STEP_S)
        peers.on_update.append(self.loop.wake)
        revoked_runs.keep()

    def _step(self) -> float:
        self._terminate_requested()
        self.report()
        is_reported_idle = self._recorded is not None and not self._recorded.running
        if not (is_reported_idle and self._pool.is_idle()):
            return _STEP_S
        report_at = self._recorded_at + RECORD_INTERVAL.total_seconds()
        return min(REST_S, max(_STEP_S, report_at - self._runtime.clock.monotonic()))

    def _terminate_requested(self) -> None:
        now = self._runtime.clock.monotonic()
        if now - self._checked_at < _TERMINATE_CHECK_S:
            return
        slow = self._held.unfinished_since(now - _TERMINATE_CHECK_S)
        self._terminated.intersection_update(slow)
        jobs = [job for job in slow if job.effect.call is not None and job not in self._terminated]
        if not jobs:
            return
        self._checked_at = now
        claims = self._finder.terminated_claims([one.effect.effect_id for job in jobs for one in job.members])
        for job in jobs:
            if claims.get(job.effect.effect_id) not in {None, job.claim_id}:
                revoked_runs.add(job)
            # Terminating one call of a batch must not end the others.
            if any(claims.get(one.effect.effect_id) != job.claim_id for one in job.members):
                continue
            self._terminated.add(job)
            if self._held.give_up_if_waiting(job):  # The next claim drops it.
                continue
            self._pool.terminate(job)

    def report(self) -> None:
        """Store the worker's report, if it has changed or is due."""
        now = self._runtime.clock.monotonic()
        own = self._peers.own
        topics = () if self._pool.is_stopping() else tuple(sorted(own.topics))
        report = self._pool.describe(self._runtime.worker)
        recorded = self._recorded
        if not (recorded and recorded.tasks == report.tasks):
            self._code = self._describe_code()
        report = replace(report, topics=topics, full=own.full, **self._code)
        if (report.running, report.ordinary) != self._running:
            self._running = (report.running, report.ordinary)
            self._running_since = now
        if recorded is not None and now - self._running_since < _STEADY_S:
            recorded = replace(recorded, running=report.running, ordinary=report.ordinary)
        if report != recorded or now - self._recorded_at >= RECORD_INTERVAL.total_seconds():
            self._record(report)
            was_silent = now - self._recorded_at >= SILENT_AFTER.total_seconds()
            if was_silent or (recorded and _offers_more(report, recorded)):
                self.on_offered()
            self._recorded = report
            self._recorded_at = now

    def _describe_code(self) -> dict[str, Any]:
        """Return the fields of the report that do not come from the pool, and change only with its tasks."""
        runtime = self._runtime
        return {
            **limit_fields(runtime.declared_quotas()),
            "batches": runtime.declared_batches(),
            "bots": tuple(sorted(runtime.bot_ids())),
            "app_name": runtime.service.name,
            "broker": runtime.service.broker,
            **self.describe_features(),
        }

    def _record(self, report: WorkerReport) -> None:
        try:
            with compressed():
                self._workers.record(report)
        except AccessDeniedError as error:
            if not self._denied:
                _log.warning("this worker is not listed for operators; run `outbox schema --roles`: %s", error)
            self._denied = True
        if self._recorded is not None:
            self.on_topics_left(set(self._recorded.topics).difference(report.topics))

    def report_stopped(self) -> None:
        """Record that the worker has stopped. Call it after the loop has stopped. An outage delays it only briefly."""
        if self._recorded is None:
            return
        report = replace(self._recorded, queues=(), topics=(), running=0, ordinary=0, stopped=True)

        def write() -> float:
            last.stop()
            self.loop.join(_LAST_REPORT_S)
            try:
                self._record(report)
            except OutboxError as error:
                _log.debug("the shutdown was not recorded: %s", error)
            return 0.0

        last = Loop("recording the shutdown", write)
        last.start()
        last.join(_LAST_REPORT_S)


def _offers_more(report: WorkerReport, earlier: WorkerReport) -> bool:
    return not set(report.queues) <= set(earlier.queues) or report.tasks != earlier.tasks
