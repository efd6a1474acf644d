"""`Outbox.run_once`: check a call, identify its receipt and encode its result."""

from __future__ import annotations

import inspect
import json
import sys
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.common.payload import require_json, to_json
from outbox_core.common.sql_sessions import is_async_sql_session, unscoped
from outbox_core.engine.model.batches import BatchCall
from outbox_core.engine.model.causes import current_work
from outbox_core.engine.model.repeats import RECEIPTS_OF
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import current_launch, current_tenant
from outbox_core.engine.workflows.steps import require_name
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.tasks.api import TaskMethods
from outbox_core.tasks.current import current_attempt, current_inline_call, current_step
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.outgoing import writing_once
from outbox_core.tasks.sql.fingerprints import Fingerprint
from outbox_core.tasks.sql.receipts import GRACE, HASH_BITS, Receipt
from outbox_core.tasks.sql.rows import is_sql_session
from outbox_core.tasks.sql.uses import Use, uses_of
from outbox_core.tasks.values.hashing import hash_arguments

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.model.effect import Effect
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.tasks.sql.receipts import Receipts


class OnceMethods(TaskMethods):
    """Writes to PostgreSQL once for each task."""

    def run_once(
        self, name: str, function: Callable[..., object], /, *args: Any, session: object = None, **kwargs: Any
    ) -> Any:
        """Call a function in the current PostgreSQL transaction, unless this task has committed it under `name`.

        Returns its result in JSON types, which is the same in every run. If it raises, its writes are undone. Raises
        InvalidInputError outside a task or a PostgreSQL transaction, if the result cannot be stored, or if the run has
        used the name for another write.
        """
        within = require_session(transaction_of(session, self), is_async=False)
        use = use_for(self, name, within, function, args, kwargs)

        def write() -> str:
            with writing_once(name), nullcontext() if session is None else self.using(within):
                result = function(*args, **kwargs)
            return encode_result(name, result, self.runtime.limits.max_event_bytes)

        written = self._require_receipts().run(within, use.receipt, write)
        use.accept(written)
        return json.loads(written.result)

    async def arun_once(
        self, name: str, function: Callable[..., object], /, *args: Any, session: object = None, **kwargs: Any
    ) -> Any:
        """Like `run_once`, for an asynchronous session. The function may be a coroutine function.

        No other coroutine may use the transaction meanwhile. With `gather`, open a connection in each.
        """
        within = require_session(transaction_of(session, self), is_async=True)
        use = use_for(self, name, within, function, args, kwargs)

        async def write() -> str:
            with writing_once(name):
                async with self.using(within):
                    result = function(*args, **kwargs)
                    if inspect.isawaitable(result):
                        result = await result
            return encode_result(name, result, self.runtime.limits.max_event_bytes)

        written = await self._require_receipts().arun(within, use.receipt, write)
        use.accept(written)
        return json.loads(written.result)

    def _require_receipts(self) -> Receipts:
        if (receipts := self._receipts) is None:
            raise ConfigurationError("run_once needs PostgreSQL: set OUTBOX_POSTGRES_URL")
        return receipts


def require_session(within: object, *, is_async: bool) -> object:
    """Return the SQL session of the current transaction, or raise InvalidInputError."""
    if within is not None and not is_sql_session(within):
        raise InvalidInputError(
            "run_once needs a PostgreSQL transaction, but its session or the open transaction is of another kind; "
            "on MongoDB, use `self.step.transaction` or a transactional task instead"
        )
    if within is None:
        raise InvalidInputError(
            "run_once needs a PostgreSQL transaction: pass session=, or call it inside `outbox.using(session)` "
            "or Django's `transaction.atomic()` on the outbox's PostgreSQL database"
        )
    session = unscoped(within)
    if is_async and not is_async_sql_session(session):
        raise InvalidInputError("session: it is synchronous; call `run_once` in a thread, as with `sync_to_async`")
    if not is_async and is_async_sql_session(session):
        raise InvalidInputError("session: it is asynchronous; use `await outbox.arun_once(...)`")
    return session


def use_for(
    outbox: TaskMethods,
    name: str,
    session: object,
    function: object,
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> Use:
    """Identify a write of the running task, step or bot. Raises InvalidInputError."""
    require_name(name, "run_once: the name")
    runtime = outbox.runtime
    calls = [argument for argument in (*args, *kwargs.values()) if isinstance(argument, BatchCall)]
    effect = _running_effect(calls)
    eager_task = _eager_task()
    call = (function, args, kwargs)
    own_arguments = _short_hash(hash_arguments(function, args, kwargs))
    if effect and eager_task:
        raise InvalidInputError("run_once: `apply()` has a new id in each run of its caller; use `delay()` instead")
    if effect:
        receipt = _stored_receipt(outbox, name, session, effect, calls, own_arguments)
        return Use(receipt, uses_of(effect), runtime.checks, _name_of(runtime, effect), effect.task_id, call)
    if eager_task:
        request = eager_task.request
        receipt = _eager_receipt(name, session, eager_task, own_arguments)
        return Use(receipt, uses_of(request), runtime.checks, eager_task.name, request.id, call)
    advice = "call the task with `delay()`, and start a thread's function with `contextvars.copy_context().run`"
    if (task := _worker_task()) and current_attempt.get() is None:
        advice = f"{task.name} runs from a broker message, so make it durable where it is defined and where it is sent"
    raise InvalidInputError(f"run_once works only in a running durable task or subscriber; {advice}")


def _stored_receipt(
    outbox: TaskMethods, name: str, session: object, effect: Effect, calls: Sequence[BatchCall], own_arguments: int
) -> Receipt:
    task_arguments = _task_hash(effect, lambda: _task_arguments(effect, calls)) if effect.call else None
    workflow = effect.call.workflow if effect.call else None
    key = _key(name, session, workflow.replacement if workflow else "")
    called_at = effect.first_created_at or effect.created_at
    effect_id = effect.trace.get(RECEIPTS_OF, effect.effect_id)
    if effect_id != effect.effect_id and outbox.store.maintenance.estimated_now() - called_at >= GRACE:
        raise InvalidInputError(
            f"run_once {name!r}: this call has replaced another over {GRACE.days} days ago, so their receipts "
            "may have expired; check its writes, and then cancel it or repeat its event with a backfill and --again"
        )
    id_window = _id_window(outbox.runtime, effect)
    run_mark = None if is_replaying() else uses_of(effect).run_mark
    return Receipt(name, effect_id, key, called_at, id_window, task_arguments, own_arguments, run_mark)


def _eager_receipt(name: str, session: object, task: Any, own_arguments: int) -> Receipt:
    request = task.request
    task_arguments = _task_hash(request, lambda: (request.args or (), request.kwargs or {}))
    effect_id = task_key(current_tenant.get(), request.id)
    key = _key(name, session, task.name)
    run_mark = uses_of(request).run_mark
    return Receipt(name, effect_id, key, datetime.now(UTC), DONE_TTL, task_arguments, own_arguments, run_mark)


def _name_of(runtime: TaskRuntime, effect: Effect) -> str:
    """An effect may have a shortened name, which `allow` does not use."""
    handler = runtime.tasks.get(effect.name) if effect.call else None
    return handler.name_and_queue(effect.queue)[0] if handler else effect.name


def _task_arguments(effect: Effect, calls: Sequence[BatchCall]) -> tuple[Any, Any] | None:
    if attempt := current_attempt.get():
        return attempt.stored_arguments()
    call = next(call for call in calls if call.id == effect.task_id)
    return call.args, call.kwargs


def _task_hash(run: object, read_arguments: Callable[[], tuple[Any, Any] | None]) -> int | None:
    """Stored receipts depend on this hash. A retry does not change the items of a map, or error callbacks."""
    if current_inline_call.get():
        return None
    uses = uses_of(run)
    if uses.task_arguments is None and (arguments := read_arguments()):
        uses.task_arguments = _short_hash(arguments)
    running = current_step.get()
    if uses.task_arguments is None or running is None or not running[1].arguments:
        return uses.task_arguments
    # A failed step of a loop leaves its receipt to whichever item takes its place.
    return uses.task_arguments ^ _short_hash(running[1].arguments)


def _short_hash(value: object) -> int:
    return int(Fingerprint(value).digest[: HASH_BITS // 4], 16)


def _id_window(runtime: TaskRuntime, effect: Effect) -> timedelta:
    """A call that may be delivered again keeps its id for the week, whatever its task's retention is."""
    if effect.call is None or effect.call.origin or effect.keeps_id:
        return DONE_TTL
    handler = runtime.tasks.get(effect.name)
    return handler.keep if handler else DONE_TTL


def _key(name: str, session: object, replacement: str) -> str:
    """Stored receipts depend on this format. A task may make the same write in each schema of django-tenants."""
    parts = [name, replacement or "", getattr(session, "schema_name", ""), current_inline_call.get()]
    if running := current_step.get():
        _, step = running
        parts += [step.name, str(step.number)]
    return sha256(json.dumps(parts).encode()).hexdigest()[:32]


def _running_effect(calls: Sequence[BatchCall]) -> Effect | None:
    if attempt := current_attempt.get():
        return attempt.run.effect
    batch = [job.effect for job in current_work.get().jobs if job.effect.batch_size]
    if not batch:
        return current_launch.get()
    call_ids = {call.id for call in calls}
    effects = [effect for effect in batch if (effect.task_id if effect.call else effect.effect_id) in call_ids]
    if len(effects) != 1:
        raise InvalidInputError(
            "run_once: a call may be in another batch when it runs again, so each needs its own receipt; "
            "pass exactly one call as an argument, as in `outbox.run_once(name, function, call)`"
        )
    return effects[0]


def _worker_task() -> Any:
    celery = sys.modules.get("celery")
    return celery.current_app.current_worker_task if celery else None


def _eager_task() -> Any:
    task = _worker_task()
    return task if task is not None and task.request.is_eager else None


def encode_result(name: str, result: object, max_bytes: int) -> str:
    """Return a function's result as JSON. Raises InvalidInputError."""
    if inspect.iscoroutine(result):
        result.close()
        raise InvalidInputError(f"run_once {name!r}: the function is asynchronous; use `await outbox.arun_once(...)`")
    what = f"run_once {name!r}: result"
    value = to_json(result, what)
    require_json(value, what, max_bytes)
    return json.dumps(value)
