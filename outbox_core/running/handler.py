"""Build the request of a claimed call, and run its task."""

from __future__ import annotations

import json
import logging
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from celery import signals
from celery.app import trace
from celery.app.routes import MapRoute
from celery.app.task import Context
from celery.utils.collections import ConfigurationView
from celery.utils.functional import maybe_list

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import task_bot_id
from outbox_core.common.tags import tag_entries
from outbox_core.common.user_code import catchable, signature_of
from outbox_core.engine.keys.unique import expiry
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.effect import DISCARDED_CALL, FAIL_CANVAS, MALFORMED_ROW
from outbox_core.engine.model.flow import Placement
from outbox_core.engine.model.outcomes import Dropped, DropReason, Failed, Rerouted
from outbox_core.engine.run.runnable import drop_reason, has_expired
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.steps import RevokedError
from outbox_core.engine.workflows.versions import UNDECLARED, version_of
from outbox_core.errors import InvalidInputError, RetryLater, StrictModeError, TransientError
from outbox_core.running.attempt import REVOKED, Attempt
from outbox_core.running.batch import QUIET_TRACER, Tracers, run_batch
from outbox_core.running.charging import charge_newer_arguments, completed_charges
from outbox_core.running.logs import adjust_tracer_record
from outbox_core.running.named import KeyGiver, give_tags, report_unmarked
from outbox_core.running.order import give_way
from outbox_core.running.turns import take_turn
from outbox_core.tasks.canvas.collecting import send_canvas
from outbox_core.tasks.claimed import needs_keys, to_limits
from outbox_core.tasks.current import Canvas, current_canvas
from outbox_core.tasks.display import PARAMETERS
from outbox_core.tasks.headers import RESULTS_OF, as_fields, tracing_headers
from outbox_core.tasks.internals import default_options, skip_tracebacks_of_suspensions
from outbox_core.tasks.registry import handlers_of
from outbox_core.tasks.revoking.reporting import reason_for_stop
from outbox_core.tasks.sending.calls import build_call, rank_of
from outbox_core.tasks.sending.publishing import Publication, argument_reprs, protocol_headers
from outbox_core.tasks.sending.routing import default_queue_of, usual_route
from outbox_core.tasks.serialization import MissingChunkError, decode_message, decode_outline, read_fields
from outbox_core.tasks.task import overrides

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.model.stored_queues import StoredQueue
    from outbox_core.events.subscriptions import Route
    from outbox_core.running.worker_state import WorkerState
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.task import DurableTask


_LOCK_WAIT = timedelta(seconds=10)
_CHUNK_WAIT = timedelta(minutes=10)
"""How long a call waits for its chunks, which may be in calls of `outbox.store_chunk` that have not run yet."""

_logger = logging.getLogger("outbox.run")


@dataclass
class Exchange:
    """The `headers` that the main process has for a request, and what Celery's tracer returned for it."""

    headers: Mapping[str, Any]
    traced: Any = None


current_exchange: ContextVar[Exchange | None] = ContextVar("outbox_exchange", default=None)


class _WithoutDeduplication:
    """An app as the tracer sees it, which must not skip a task whose result was stored but whose outcome was not."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self.conf = ConfigurationView({"worker_deduplicate_successful_tasks": False}, [app.conf])

    def __getattr__(self, name: str) -> Any:
        return getattr(self._app, name)


class Handler:
    """Checks, calls and runs one durable task."""

    def __init__(self, task: DurableTask, worker: WorkerState) -> None:
        self.task = task
        self.flow = task.outbox_flow
        self.declared = task.outbox_declared
        self.keep: timedelta = task.outbox_keep or task.app.outbox.settings.task_retention
        self._worker = worker

    def name_and_queue(self, queue: StoredQueue) -> tuple[str, str]:
        """Return Celery's names for the task and for a stored queue."""
        return self.task.name, queue.name or self._default_queue

    def check(self, kwargs: Mapping[str, Any]) -> None:
        """Raise InvalidInputError if the task does not accept these keyword arguments."""
        if self.flow.batch:
            return
        try:
            signature_of(self.task.run).bind(**kwargs)
        except TypeError as error:
            raise InvalidInputError(f"task {self.task.name}: with these vars and args_var, {error}") from None

    @cached_property
    def route(self) -> Route:
        """Where the task's launches wait."""
        from outbox_core.events.subscriptions import Route  # noqa: PLC0415 - a program that only sends does not need it

        options = usual_route(self.task, default_options(self.task))
        ordered = bool(self.flow.ordering_key) or self.task.debounce is not None
        queue = options.get("queue") or default_queue_of(self.task.app)
        return Route(queue, rank_of(self.task.app, options.get("priority", 0)), ordered)

    @cached_property
    def usual_queue(self) -> str | None:
        """The queue of a call that names none, or None if that depends on its arguments."""
        return usual_route(self.task, default_options(self.task)).get("queue")

    def call(
        self, tenant_id: str, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], headers: dict[str, str]
    ) -> NewTask:
        """Build the call for a subscription. Raises RetryLater, and the errors of its routers and key functions."""
        task = self.task
        options = {"task_id": task_id, **({"headers": headers} if headers else {})}
        if overrides(task, "apply_async") and not task.app.conf.task_always_eager:
            try:
                return self._through_override(args, kwargs, options)
            except (RetryLater, StrictModeError):
                raise
            except catchable() as error:  # It may need a web request.
                detail = (
                    f"task {task.name}: its subscription skips its apply_async, which raised {type(error).__name__}"
                )
                checks_of(task.app).fail(Check.OVERRIDE_SKIPPED, task.name, detail, example=task_id)
        return build_call(task, tenant_id, args, kwargs, {**default_options(task), **options})

    @property
    def needs_application_code(self) -> bool:
        """Whether `call` may run an override, a router, a key function, a receiver or a serializer."""
        task = self.task
        has_router = not all(type(route) is MapRoute for route in task.app.amqp.router.routes or ())
        has_hooks = overrides(task, "apply_async") or Publication(task).is_observed or task.serializer != "json"
        return has_router or has_hooks or self.has_keys or self.flow.has_charges

    def _through_override(self, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]) -> NewTask:
        canvas = Canvas(self.task.app, "", subscribes=False, own_id=options["task_id"])
        with assigned(current_canvas, canvas):
            self.task.apply_async(tuple(args), dict(kwargs), **options)
        own = next((call for call in canvas.calls if call.bot_id == task_bot_id(self.task.name)), None)
        if own is None:
            raise RetryLater(_LOCK_WAIT, f"task {self.task.name}: its apply_async has not made the call")
        canvas.calls.remove(own)
        send_canvas(canvas, None, follows=False)
        return own

    @property
    def transactional(self) -> bool:
        """Whether the task runs in a transaction."""
        return bool(self.task.transactional)

    @property
    def versions(self) -> Sequence[int]:
        """The versions of the calls that the task can run."""
        return self.task.outbox_versions or UNDECLARED

    @property
    def is_unique(self) -> bool:
        """Whether the task's options merge its calls."""
        return self.task.outbox_unique.unique_key is not None or self.task.debounce is not None

    @property
    def has_keys(self) -> bool:
        """Whether the task's options order or merge its calls."""
        return self.flow.ordering_key is not None or self.is_unique

    @property
    def tag_entries(self) -> Sequence[str]:
        """The entries of the tags that the task declares for all of its calls."""
        tags = self.task.outbox_tags
        return [*tag_entries(tags), *tag_entries(tags, top=True)]

    @property
    def parameters(self) -> Sequence[str]:
        """The names of the parameters that take positional arguments."""
        return self.task.outbox_parameters

    def give_keys(self, run: ClaimedTask) -> Outcome:
        """Give a call by name its keys and tags, instead of running it. Raises TransientError."""
        if needs_keys(self, run.effect):
            names = {name for name, handler in handlers_of(run.runtime.tasks).items() if handler.has_keys}
            names.add(run.effect.name)  # It may no longer be durable.
            if refusal := KeyGiver(run, self.task.app.outbox.store.workers, names).give():
                return Attempt(self.task, run, self._worker).fail(self._with_reprs(self.request(run)), refusal)
        else:
            give_tags(self.task, run)
        run.job.result.committed = True
        return Rerouted(Placement(str(run.effect.queue), run.effect.rank))

    def give_charges(self, run: ClaimedTask) -> Outcome:
        """Give a call the keys and costs that it lacks, instead of running it. Raises TransientError."""
        request = self.prepare(run)
        if not isinstance(request, dict):
            return request
        attempt = Attempt(self.task, run, self._worker)
        if failed := _load_chord_results(attempt, request):
            return failed
        try:
            charges = completed_charges(self.flow, run.effect.charges, request)
        except InvalidInputError as error:
            return attempt.refuse(self._with_reprs(request), error)
        return to_limits(run.runtime, self.flow, run.effect, charges)

    def run(self, run: ClaimedTask) -> Outcome:
        """Run the task through Celery's tracer, and return its outcome."""
        exchange = _take_exchange()
        begun = self._begin(run, exchange)
        if not isinstance(begun, tuple):
            return begun
        attempt, request = begun
        try:
            is_revoked = self.task.outbox_versions and not self._keep_version(run)
            outcome = REVOKED if is_revoked else attempt.trace(self._tracer, request)
            return self._drop(run, Context(request), DropReason.REVOKED) if outcome == REVOKED else outcome
        finally:
            if exchange is not None:
                exchange.traced = attempt.traced
            attempt.release()

    def _keep_version(self, run: ClaimedTask) -> bool:
        """Store the version of a call that has none, before its body does any work. Returns False if it is revoked."""
        if version_of(run.call.workflow) or run.exhausted:
            return True
        try:
            run.store_version(self.versions[-1])
        except RevokedError:
            return False
        return True

    def run_batch(self, runs: Sequence[ClaimedTask]) -> Sequence[Outcome]:
        """Call the function once for the calls that are to run, and return the outcomes of all."""
        if len(runs) == 1 and runs[0].exhausted:
            return [self.run(runs[0])]
        exchange = _take_exchange()
        exchange = exchange if len(runs) == 1 else None
        return run_batch(
            self.task, self._worker, self._batch_tracers, runs, partial(self._begin, exchange=exchange), exchange
        )

    def _begin(self, run: ClaimedTask, exchange: Exchange | None) -> tuple[Attempt, dict[str, Any]] | Outcome:
        """Return the attempt and the request of a call, or its outcome if it must not run."""
        request = self.prepare(run)
        if not isinstance(request, dict):
            return request
        if run.effect.ordering_key and (put_back := give_way(run, self.task.app.outbox)):
            return put_back
        if exchange is not None:
            request.update(exchange.headers)
        request = self._with_reprs(request)
        self._report_skipped(run, request)
        new_attempt = self._worker.new_attempt or Attempt
        attempt: Attempt = new_attempt(self.task, run, self._worker)
        if held := attempt.held_without_steps(request):
            return held
        if run.call.debounce_key and (outcome := self._use_latest_arguments(run, request)):
            return outcome
        if outcome := _load_chord_results(attempt, request):
            return outcome
        return (self.task.outbox_unique.is_exclusive and take_turn(attempt, request)) or (attempt, request)

    def _report_skipped(self, run: ClaimedTask, request: Mapping[str, Any]) -> None:
        """Report what should have happened when a call was made."""
        task = self.task
        if self.has_keys:
            report_unmarked(task, run, request)
        if "scheduled_for" in request and "periodic_task_name" in request and (detail := self._skipped_by_schedules):
            checks_of(task.app).report(Check.OVERRIDE_SKIPPED, task.name, detail, example=run.effect.task_id)

    @cached_property
    def _skipped_by_schedules(self) -> str:
        from outbox_core.tasks.periodic.defining import skipped_by_schedules  # noqa: PLC0415 - it loads cronsim

        return skipped_by_schedules(self.task)

    def _use_latest_arguments(self, run: ClaimedTask, request: dict[str, Any]) -> Outcome | None:
        """Give a repeated or late run the arguments of a newer debounced call, whose work it would otherwise overwrite.

        Returns the outcome if the call must not run now.
        """
        effects = run.store.effects
        call = run.call
        steps = call.workflow.steps if call.workflow else None
        is_retry = call.workflow is not None and call.retries > call.workflow.retries_base
        latest = {}
        if run.effect.claims > 1 and (is_retry or not steps):
            latest = self._arguments_in(effects.newer_call(run.effect.task_id, call.debounce_key))
        if latest and steps:
            _logger.warning("task %s[%s]: a newer debounced call supersedes its retry", self.task.name, request["id"])
            return self._drop(run, Context(request), DropReason.REVOKED)
        if not latest and (call.is_named or run.effect.keeps_id):  # A relayed call keeps its id.
            latest = self._arguments_in(effects.overtaking_call(run.effect.effect_id, call.debounce_key))
        if latest and not steps and (rerouted := charge_newer_arguments(self.task, run, latest)):
            return rerouted
        request.update(latest)
        return None

    def _arguments_in(self, message: str | None) -> dict[str, Any]:
        if message is None:
            return {}
        try:
            newer = self._decode(message)
            return {"args": list(newer["args"]), "kwargs": dict(newer["kwargs"])}
        except TransientError:
            raise
        except catchable():  # That call's own run reports it.
            return {}

    def prepare(self, run: ClaimedTask, *, in_main: bool = False) -> dict[str, Any] | Outcome:
        """Return the call's request, or its outcome if it is unreadable, revoked or expired. Raises TransientError.

        A worker's main process checks stamps, and leaves the rest of a large call to the pool.
        """
        outline = in_main and is_large(run.call.message)
        try:
            request = self.request(run, outline=outline)
            expires = expiry(run.effect.created_at, request.get("expires"))
            expired = expires is not None and has_expired(run.call, expires, run.now())
            is_stamped = in_main and _has_revoked_stamp(request)
        except TransientError:
            raise
        except catchable() as error:  # decoders of registered types are user code
            if reason := drop_reason(run.effect, run.now()):
                return self._drop(run, Context(id=run.effect.task_id), reason)
            if isinstance(error, MissingChunkError) and run.now() - run.effect.created_at < _CHUNK_WAIT:
                raise TransientError(f"the call waits for its chunks: {error}") from error
            return unreadable(error)
        revoked = run.call.revoked or is_stamped
        if is_stamped or (not outline and (revoked or expired)):
            reason = DropReason.REVOKED if revoked else DropReason.EXPIRED
            return self._drop(run, Context(self._with_reprs(request)), reason)
        return request

    def context(self, run: ClaimedTask) -> Context:
        """Return the call's request as the receivers of signals get it."""
        return Context(self._with_reprs(self.request(run)))

    def _with_reprs(self, request: Mapping[str, Any]) -> dict[str, Any]:
        return {**argument_reprs(self.task.app, tuple(request["args"]), request["kwargs"]), **request}

    @cached_property
    def _default_queue(self) -> str:
        return str(self.task.app.conf.task_default_queue)

    @cached_property
    def _tracer(self) -> Any:
        return self._build_tracer()

    @cached_property
    def _batch_tracers(self) -> Tracers:
        return Tracers(self._build_tracer(**QUIET_TRACER), self._tracer)

    def _build_tracer(self, **options: Any) -> Any:
        trace.logger.addFilter(adjust_tracer_record)
        skip_tracebacks_of_suspensions()
        app = _WithoutDeduplication(self.task.app)
        return trace.build_tracer(self.task.name, self.task, hostname=self._worker.hostname, app=app, **options)

    def _decode(self, message: str) -> dict[str, Any]:
        if getattr(self.task, "outbox_plain_call", False):
            # Operators' tools, which have no serializers, also store these. They name no follow-on tasks.
            stored = read_fields(message, self.task.app) if is_large(message) else json.loads(message)
            return {**as_fields(tracing_headers(stored)), "args": stored["args"], "kwargs": {}}
        if self.task.name == FAIL_CANVAS:  # The rest of the message is the discarded call.
            return {"args": json.loads(message)[DISCARDED_CALL], "kwargs": {}}
        return decode_message(message, self.task.app, self.task.serializer)

    def request(self, run: ClaimedTask, *, outline: bool = False) -> dict[str, Any]:
        """Return the fields of `Task.request`. An `outline` has placeholders for large arguments."""
        stored = decode_outline(run.call.message) if outline else self._decode(run.call.message)
        stored.pop(PARAMETERS, None)
        task_id = run.effect.task_id
        if run.call.vars and isinstance(stored.get("kwargs"), dict):
            stored["kwargs"] |= run.call.vars
        if expires := expiry(run.effect.created_at, stored.get("expires")):
            stored["expires"] = expires.isoformat()
        hard, soft = stored.get("timelimit") or (None, None)
        stored["timelimit"] = [hard or self.task.time_limit, soft or self.task.soft_time_limit]
        priority = stored.get("delivery_info", {}).get("priority", 0)
        properties = {"correlation_id": task_id, "reply_to": stored.get("reply_to"), "priority": priority}
        return {
            **protocol_headers(),
            "root_id": task_id,
            "ignore_result": self.task.ignore_result,
            **stored,
            "args": list(stored["args"]),
            "kwargs": dict(stored["kwargs"]),
            "id": task_id,
            "correlation_id": task_id,
            "task": self.task.name,
            "retries": run.call.retries,
            "hostname": self._worker.hostname,
            "properties": {**(stored.get("properties") or {}), **properties},
            "delivery_info": {
                "exchange": "",
                "routing_key": run.effect.queue.name or self._default_queue,
                "priority": priority,
                "redelivered": run.effect.waiting_since is not None or run.effect.attempts > 0,
            },
        }

    def _drop(self, run: ClaimedTask, request: Context, reason: DropReason) -> Dropped:
        task = self.task
        expired = reason is DropReason.EXPIRED
        _logger.info("discarding %s task %s[%s]", reason, task.name, request.id)
        try:
            store = not request.ignore_result or task.store_errors_even_if_ignored
            text = reason_for_stop(task.app.outbox.tenant, run.job, reason.value)
            task.backend.mark_as_revoked(request.id, text, request=request, store_result=store)
        except Exception:  # Each result backend has its own errors.
            _logger.exception("task %s[%s]: the result backend failed", task.name, request.id)
        signals.task_revoked.send(task, request=request, terminated=False, signum=None, expired=expired)
        return Dropped(reason)


def _load_chord_results(attempt: Attempt, request: dict[str, Any]) -> Failed | None:
    """Put a chord's results in the arguments of its body, or return why that is impossible. Raises TransientError."""
    if RESULTS_OF not in request:
        return None
    try:
        request["args"][0] = attempt.load_results(request.pop(RESULTS_OF))
    except TransientError:
        raise
    except catchable() as error:  # Decoders are user code.
        return unreadable(error)
    return None


def _take_exchange() -> Exchange | None:
    exchange = current_exchange.get()
    if exchange is not None:
        current_exchange.set(None)  # The task may run others, as `OutboxTest` does.
    return exchange


def unreadable(error: Exception) -> Failed:
    """Return the outcome of a call that cannot be decoded."""
    return Failed(f"the stored call cannot be read: {error!r}", definitive=True, error_class=MALFORMED_ROW)


def _has_revoked_stamp(request: Mapping[str, Any]) -> bool:
    """Return whether `revoke_by_stamped_headers` has told this worker to discard the call."""
    stamps = request.get("stamps")
    if not stamps:
        return False
    from celery.worker.state import revoked_stamps  # noqa: PLC0415 - only a worker needs it

    for name, values in stamps.items():
        revoked = maybe_list(revoked_stamps.get(name)) or ()
        if any(value in revoked for value in maybe_list(values) or ()):
            return True
    return False
