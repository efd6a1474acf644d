"""Turn the dispatcher's work into requests, as Celery's strategy does with a message.

A batch has one request. `inspect` lists it with the ids of its calls, and monitors get events for each.
"""

from __future__ import annotations

import logging
import time
from datetime import timedelta
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, cast

from celery import signals
from celery.app.trace import LOG_RECEIVED
from kombu.utils.uuid import uuid

from outbox_core.common.ids import is_built_in
from outbox_core.common.redaction import redact_text
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.effect import PROJECTION
from outbox_core.engine.model.job import Job, Result
from outbox_core.engine.model.outcomes import Crashed, Dropped, DropReason
from outbox_core.engine.model.states import DONE, REROUTE, State
from outbox_core.engine.run.running import acting_for, failure_from_exception
from outbox_core.errors import BotOverstayedError
from outbox_core.running.attempt import Attempt, time_limits
from outbox_core.running.handler import unreadable
from outbox_core.subscriptions.launching import EventJob, bot_of
from outbox_core.tasks.claimed import ClaimedTask, handler_of
from outbox_core.tasks.reprs import exception_repr
from outbox_core.worker.celery.beat_entries import check_beat_call, is_from_beat
from outbox_core.worker.celery.request import CallRequest, EffectRequest, KeysRequest, request_class
from outbox_core.worker.celery.scope import handler_task

if TYPE_CHECKING:
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.run.pool import PoolCall
    from outbox_core.outbox import Outbox
    from outbox_core.running.app_tasks import AppTasks
    from outbox_core.running.handler import Handler
    from outbox_core.worker.celery.host import RequestHost
    from outbox_core.worker.celery.pool_process import Reply

_logger = logging.getLogger("celery.worker.strategy")


class Receiver:
    """Builds and announces requests in the worker's main process."""

    def __init__(self, feeder: RequestHost, outbox: Outbox, tasks: AppTasks) -> None:
        self._feeder = feeder
        self._outbox = outbox
        self._tasks = tasks
        self._started = time.monotonic()

    def has_hooks(self, work: object) -> bool:
        """Return whether receiving some work may call the application's receiver of a signal, or its request class."""
        receivers = signals.task_received.receivers + signals.task_revoked.receivers
        if any(not str(getattr(receiver, "__module__", "")).startswith("outbox_core.") for _, receiver in receivers):
            return True
        task = self._tasks.app.tasks.get(work.effect.name) if isinstance(work, Job) else None
        return task is not None and request_class(task.Request) is not EffectRequest

    def receive_call(self, call: PoolCall) -> CallRequest:
        """Return the request for a drain or a poll."""
        name = f"outbox.{call.name}"
        fields = {"id": uuid(), "task": name, "args": call.shown_args, "kwargs": {}}
        request: CallRequest = CallRequest.build(self._feeder, call, handler_task(self._tasks.app, name), fields)
        request.hard_limit_s = call.time_limit_s
        return request

    def receive_job(self, job: Job) -> EffectRequest | None:
        """Return the job's request, or finish the job if its call is unreadable, revoked or expired."""
        if job.gives_keys or job.gives_charges:
            return self._for_keys(job)
        dispatcher = self._feeder.dispatcher
        if job.effect.call and job.effect.call.revoked:  # If it were released meanwhile, its signal would be repeated.
            dispatcher.held.keep_waiting(job, self._outbox.runtime.limits.renew_interval / 2)
        try:
            request = self._request(job)
        except Exception as error:  # noqa: BLE001 - a custom request class is user code
            request = unreadable(error)
        if isinstance(request, EffectRequest):
            self._announce(request)
            return request
        if dispatcher.held.start(job):
            dispatcher.held.note_unused(job)
            dispatcher.finish(job, Result(request))
        return None

    def _request(self, job: Job) -> EffectRequest | Outcome:
        if job.others:
            return self._for_batch(job)
        return self._for_handler(job) if isinstance(job, EventJob) else self._for_task(job)

    def _for_keys(self, job: Job) -> KeysRequest:
        name = "outbox.give_keys"
        fields = {"id": job.effect.task_id, "task": name, "args": [], "kwargs": {}}
        request: KeysRequest = KeysRequest.build(self._feeder, job, handler_task(self._tasks.app, name), fields)
        request.on_time_limit = lambda error: Crashed(f"{type(error).__name__}: {error}")
        request.hard_limit_s = self._outbox.runtime.limits.effect_time_limit.total_seconds()
        return request

    def _for_batch(self, job: Job) -> BatchRequest:
        """Its calls are decoded in the pool. A hard time limit counts as a crash, so that smaller batches follow."""
        runtime = self._outbox.runtime
        effect = job.effect
        handler = cast("Handler | None", handler_of(runtime, job) if effect.call else None)
        task = handler.task if handler else handler_task(self._tasks.app, effect.queue.task)
        fields = {
            "id": job.claim_id,
            "task": task.name,
            "args": [],
            "kwargs": {"calls": list(map(call_id, job.members))},
            "kwargsrepr": f"{{'calls': {len(job.members)}}}",
            "ignore_result": True,
            "delivery_info": {"exchange": "", "routing_key": effect.queue.name},
        }
        request: BatchRequest = BatchRequest.build(self._feeder, job, task, fields)
        request.on_time_limit = lambda error: Crashed(f"{type(error).__name__}: {error}")
        if isinstance(job, EventJob):
            self._limit_bot(request, job)
        else:
            self._limit_task(request, job, task)
        return request

    def _for_task(self, job: Job) -> EffectRequest | Outcome:
        handler = cast("Handler", handler_of(self._outbox.runtime, job))  # The job has passed `check_task`.
        task = handler.task
        feeder = self._feeder
        run = ClaimedTask(self._outbox.tenant, self._outbox.runtime, job)
        fields = handler.prepare(run, in_main=True)
        if not isinstance(fields, dict):
            if isinstance(fields, Dropped) and task.send_events:
                expired = fields.reason is DropReason.EXPIRED
                feeder.send_event("task-revoked", job.effect.task_id, terminated=False, signum=None, expired=expired)
            return fields
        if is_from_beat(fields) and self._is_new(job):  # Beat may have stored an older one before the switch.
            check_beat_call(task, fields)
        request: EffectRequest = request_class(task.Request).build(feeder, job, task, fields)
        request.on_time_limit = partial(self._fail_task, handler, run, fields)
        self._limit_task(request, job, task)
        return request

    def _is_new(self, job: Job) -> bool:
        """Return whether a call was stored after this worker started."""
        age = job.now() - job.effect.created_at
        return age.total_seconds() < time.monotonic() - self._started

    def _limit_task(self, request: EffectRequest, job: Job, task: Any) -> None:
        feeder = self._feeder
        hard, soft = time_limits(task, request.time_limits, self._tasks.time_limits)
        # The running process cancels a coroutine, aborts a transaction, and knows when a batch's function has ended.
        is_own = task.outbox_async or task.transactional or (task.outbox_flow.batch and feeder.has_processes)
        job.pool_limits = feeder.has_limits and not is_own
        if job.pool_limits:
            request.hard_limit_s = hard.total_seconds() if hard else None
            request.soft_limit_s = soft.total_seconds() if soft else None
        elif hard is not None:
            self._set_last_resort(request, hard, interruptible=feeder.has_processes or task.outbox_async)

    def _fail_task(self, handler: Handler, run: ClaimedTask, fields: dict[str, Any], error: Exception) -> Outcome:
        run.follow_ons.clear()
        if is_large(run.call.message):
            fields = handler.request(run)  # Its error links may be in a chunk.
        # The span of the run was lost with its process. This one shows the failure, and has the error links.
        job, runtime = run.job, run.runtime
        with acting_for(run.effect.tenant_id), job.log_context(), runtime.spans.job(job, runtime.default_queue):
            job.result.outcome = outcome = Attempt(handler.task, run, self._tasks).fail(fields, error)
        return outcome

    def _for_handler(self, job: EventJob) -> EffectRequest:
        effect = job.effect
        runtime = self._outbox.runtime
        bot = bot_of(runtime, job)
        name = job.binding.kind if effect.kind == PROJECTION else job.subscription.bot_id
        if bot is None and effect.kind != PROJECTION:  # It only enqueues a task or assigns a card.
            name = f"outbox.launch:{name}"
        fields = {
            "id": effect.effect_id,
            "task": name,
            "args": [],
            "kwargs": {
                "tenant": effect.tenant_id,
                "type": effect.attributes.type,
                "subject": effect.attributes.subject,
            },
            "retries": effect.attempts,
            "delivery_info": {"exchange": "", "routing_key": effect.queue.name},
        }
        task = handler_task(self._tasks.app, name)
        request: EffectRequest = EffectRequest.build(self._feeder, job, task, fields)
        limit = self._limit_bot(request, job)
        request.on_time_limit = lambda _: failure_from_exception(BotOverstayedError(limit))
        return request

    def _limit_bot(self, request: EffectRequest, job: EventJob) -> timedelta:
        runtime = self._outbox.runtime
        bot = bot_of(runtime, job)
        limit = bot.limit(runtime.limits) if bot else runtime.limits.effect_time_limit
        self._set_last_resort(request, limit, interruptible=self._feeder.has_processes)
        return limit

    def _set_last_resort(self, request: EffectRequest, limit: timedelta, *, interruptible: bool) -> None:
        """Set when the pool ends a run: KILL_GRACE after its limit if the run is first interrupted from within."""
        grace = self._outbox.settings.limits.kill_grace if interruptible else timedelta(0)
        request.own_limit_s = limit.total_seconds()
        request.hard_limit_s = (limit + grace).total_seconds()

    def _announce(self, request: EffectRequest) -> None:
        if _logger.isEnabledFor(logging.DEBUG if is_built_in(request.name) else logging.INFO):
            context = {
                "id": request.id,
                "name": request.name,
                "args": request.argsrepr,
                "kwargs": request.kwargsrepr,
                "eta": request.eta,
            }
            _logger.info(LOG_RECEIVED, context, extra={"data": context})
        signals.task_received.send(sender=self._feeder.consumer, request=request)
        if self._feeder.sends_events:
            request.send_event(
                "task-received",
                name=request.name,
                args=request.argsrepr,
                kwargs=request.kwargsrepr,
                root_id=request.root_id,
                parent_id=request.parent_id,
                retries=request.request_dict.get("retries", 0),
                eta=request.eta and request.eta.isoformat(),
                expires=request.expires and request.expires.isoformat(),
            )


class BatchRequest(EffectRequest):
    """Its id is that of the claim."""

    def conclude(self, value: Reply | None, error: BaseException | None) -> None:
        """Give the dispatcher the results, and send the event that matches each call's."""
        super().conclude(value, error)
        if not self.feeder.sends_events or not self.task.send_events:
            return
        runtime = value.result.ran[1] if value and value.result.ran else 0.0
        shown = [one.shown for one in (value.result, *value.result.others)] if value else []
        pool_error = redact_text(exception_repr(error)) if error and self.work.effect.call else None
        for job, text in zip_longest(self.work.members, shown):
            settlement = job.settlement
            if settlement is None or settlement.edge is REROUTE or settlement.outcome == DropReason.IGNORED:
                continue
            if settlement.edge is DONE:
                self._send(job, "task-succeeded", result=text, runtime=runtime)
            elif settlement.edge.target is State.DONE and not settlement.error:
                self._send(job, "task-revoked", terminated=False, signum=None, expired=False)
            else:
                kind = "task-failed" if settlement.edge.target in {State.FAILED, State.DONE} else "task-retried"
                exception = text or pool_error or settlement.error
                self._send(job, kind, exception=exception, traceback=settlement.traceback)

    def terminate_for_operator(self) -> None:
        """End the run. All its calls are revoked, which their next claims report."""
        self.cancel(self.feeder.consumer.pool)

    def terminate(self, pool: Any, signal: Any = None) -> None:
        """End the run, unless that has begun."""
        if not self.is_cancelled:
            super().terminate(pool, signal)

    def _report(self, reply: Reply) -> None:
        """The tracer has logged each call."""

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's signature
        """Send the events that precede the run for each call. `conclude` sends the others."""
        if type not in {"task-received", "task-started"} or not self.task.send_events or not self.feeder.sends_events:
            return
        for job in self.work.members:
            if type == "task-received":
                fields |= {"args": f"(in batch {self.id})", "kwargs": "{}", "root_id": None}
            self._send(job, type, **fields)

    def _send(self, job: Job, kind: str, **fields: Any) -> None:
        self.feeder.send_event(kind, call_id(job), **fields)


def call_id(job: Job) -> str:
    """Return the id by which monitors know a task's call or a bot's launch."""
    return job.effect.effect_id if job.effect.call is None else job.effect.task_id
