"""Provide the context, time limits and handling of failures that the runs of every kind of work share."""

from __future__ import annotations

import logging
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Generic, TypeVar

from outbox_core.common.ids import RANDOM_UUID
from outbox_core.common.redaction import redact_text
from outbox_core.common.tracebacks import stored_traceback
from outbox_core.common.user_code import catchable, log_failure, reraise_shutdown
from outbox_core.engine.model.causes import RunningWork, current_work
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.outcomes import Failed, PassedOver, Postponed, RunRecord, bounded
from outbox_core.engine.run.event_loop import time_limits
from outbox_core.engine.telemetry.meters import Alarm, Target, TargetKind
from outbox_core.errors import BotOverstayedError, DefinitiveError, RetryLater

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager
    from datetime import datetime

    from outbox_core.common.system import SoftLimit
    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.runtime import EngineRuntime


_T = TypeVar("_T")


current_tenant: ContextVar[str] = ContextVar("outbox_tenant", default=DEFAULT_TENANT)

current_launch: ContextVar[Effect | None] = ContextVar("outbox_launch", default=None)
"""The effect of the running bot."""


_log = logging.getLogger("outbox.run")

_MIN_DELAY_S, _MAX_DELAY_S = 0.2, 2.0
_MAX_BACKOFF = timedelta(minutes=1)
_JITTER_LOW, _JITTER_WIDTH = 0.8, 0.4

_unknown_log = logging.getLogger("outbox.unknown")


class assigned(Generic[_T]):  # noqa: N801 - used as a function, like `contextlib.suppress`
    """Set a context variable for the duration of the block. Each run uses many, and a generator would be slower."""

    def __init__(self, variable: ContextVar[_T], value: _T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *_exc: object) -> None:
        self._variable.reset(self._token)


def acting_for(tenant_id: str) -> AbstractContextManager[None]:
    """Make the tenant the default for task calls in the block."""
    return assigned(current_tenant, tenant_id)


def tenants_to_search(task_id: str, tenant_id: str | None = None, caller: str | None = None) -> tuple[str | None, ...]:
    """Return the tenants in which to look for a task id, in order. None stands for all tenants.

    `tenant_id` is the tenant that the caller has named, and `caller` is its own, by default the current one.
    Tenants choose ids such as "export-17" independently, so a named tenant finds only its own calls and those of the
    default tenant. A random UUID belongs to one call, whatever its tenant.
    """
    caller = caller or current_tenant.get()
    if tenant_id is not None or caller == DEFAULT_TENANT or RANDOM_UUID.fullmatch(task_id):
        return (tenant_id,)
    return (caller, DEFAULT_TENANT)


@contextmanager
def attempt(runtime: EngineRuntime, effect: Effect, name: str, *not_failures: type[Exception]) -> Iterator[None]:
    """Enter the application's scope for one run, and log a failure inside it so error trackers see the context."""
    with runtime.scope(name, effect.effect_id):
        try:
            yield
        except BaseException as error:
            reraise_shutdown(error)
            if not isinstance(error, (RetryLater, *not_failures)):
                log_failure(
                    _log, error, "%s failed on effect %s, attempt %d", name, effect.effect_id, effect.attempts + 1
                )
            raise


@contextmanager
def running(
    runtime: EngineRuntime, job: Job, bot_id: str, limit: timedelta | None, soft: SoftLimit | None = None
) -> Iterator[None]:
    """Trace the block, interrupt it after `limit`, and record its duration even if it fails."""
    started = runtime.clock.monotonic()
    token = time_limits.set((limit, soft))
    try:
        with (
            nullcontext() if current_work.get().jobs else assigned(current_work, RunningWork([job])),  # Only for a bot.
            runtime.spans.run(job, bot_id) if runtime.spans.is_on else nullcontext(),
            runtime.interrupt.limit(limit, soft) if limit or soft else nullcontext(),
        ):
            yield
    except BaseException as error:
        job.errors.append(error)
        raise
    finally:
        time_limits.reset(token)
        job.result.ran = (bot_id, runtime.clock.monotonic() - started)
        job.result.ran_from = started


def outcome_from_exception(error: BaseException, record: Callable[[str], RunRecord] | None = None) -> Outcome:
    """Convert an exception from user code to an outcome. `record` builds a run record from the error message.

    RetryLater postpones and DefinitiveError dead-letters. Anything else, including a timeout, is a failed attempt.
    """
    reraise_shutdown(error)
    if isinstance(error, RetryLater):
        return Postponed(error.delay, _safe_str(error))
    failed = failure_from_exception(error)
    return failed if record is None else replace(failed, run=record(failed.error))


def failure_from_exception(error: BaseException, hidden: Sequence[str] = ()) -> Failed:
    """Describe an exception as a failed attempt, without the `hidden` strings."""
    message = _safe_str(error)
    text = message if isinstance(error, BotOverstayedError) else f"{type(error).__name__}: {message}"
    return Failed(
        bounded(redact_text(text, hidden)),
        definitive=isinstance(error, DefinitiveError),
        error_class=type(error).__name__,
        traceback=stored_traceback(error, hidden=hidden),
    )


def _safe_str(error: BaseException) -> str:
    try:
        return str(error)
    except catchable() as str_error:  # __str__ is user code too.
        return f"str() of the exception raised {type(str_error).__name__}"


def contended(runtime: EngineRuntime, effect: Effect, now: datetime, error: Exception) -> Postponed:
    """Return the outcome for an effect whose transaction was aborted, which postpones it by a random 0.2 to 2 s.

    The delay is random so that conflicting transactions do not collide again. It grows to a tenth of the time already
    waited, up to a minute. A bot that always aborts its own transaction looks like contention, and must not keep a
    worker busy.
    """
    fraction = (runtime.entropy.jitter() - _JITTER_LOW) / _JITTER_WIDTH
    delay = timedelta(seconds=_MIN_DELAY_S + fraction * (_MAX_DELAY_S - _MIN_DELAY_S))
    waited = now - (effect.waiting_since or now)
    return Postponed(max(delay, min(waited / 10, _MAX_BACKOFF)), f"its transaction was aborted: {error}")


def report_unknown(runtime: EngineRuntime, effect: Effect, outcome: PassedOver, now: datetime) -> None:
    """Log an effect that this worker has no code for, and raise an alarm if it is older than UNKNOWN_KIND_ALARM.

    Each process logs each cause at most once an hour. The alarm is active for as long as workers meet effects like it.
    """
    waited = now - effect.created_at
    if waited <= runtime.limits.unknown_kind_alarm:
        if runtime.log_throttle.is_time(f"met {outcome.error}", runtime.clock.monotonic()):
            _unknown_log.warning("%s; %s waits for a worker that does", outcome.error, effect.label)
        return
    is_task = effect.call is not None
    target = Target(TargetKind.TASK, effect.task_id) if is_task else Target(TargetKind.EFFECT, effect.effect_id)
    runtime.meters.alarm(Alarm.UNKNOWN_KIND, outcome.error, f"{effect.label} waits for it", target)
    if runtime.log_throttle.is_time(outcome.error, runtime.clock.monotonic()):
        _unknown_log.error(
            "tenant %s: %s has waited for %d s, and %s; start a worker that does, or cancel it",
            effect.tenant_id,
            effect.label,
            waited.total_seconds(),
            outcome.error,
        )
