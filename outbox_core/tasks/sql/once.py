"""Check a call of `run_once`, identify its receipt and encode its result."""

from __future__ import annotations

import inspect
import json
import sys
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.common.payload import require_json, to_json
from outbox_core.effects.batches import BatchCall
from outbox_core.effects.running import current_batch_effects, current_launch, current_tenant
from outbox_core.effects.steps import require_name
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_attempt, current_inline_call, current_step
from outbox_core.tasks.sql.receipts import Receipt
from outbox_core.tasks.sql.rows import is_sql_session
from outbox_core.tasks.sql.sessions import is_async_sql_session, unscoped

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.effects.model import Effect
    from outbox_core.runtime import Runtime


def require_session(within: object, *, is_async: bool) -> object:
    """Return the SQL session of the current transaction, or raise InvalidInputError."""
    if not is_sql_session(within):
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


def receipt_for(runtime: Runtime, name: str, session: object, arguments: Sequence[object]) -> Receipt:
    """Identify a write of the running task, step or bot. Raises InvalidInputError."""
    require_name(name, "run_once: the name")
    effect = _running_effect(arguments)
    eager_task = _eager_task()
    if effect and eager_task:
        raise InvalidInputError("run_once: `apply()` has a new id in each run of its caller; use `delay()` instead")
    if effect:
        workflow = effect.call.workflow if effect.call else None
        key = _key(name, session, workflow.replacement if workflow else "")
        called_at = effect.first_created_at or effect.created_at
        return Receipt(name, effect.effect_id, key, called_at, _id_window(runtime, effect), effect.claims)
    if eager_task:
        effect_id = task_key(current_tenant.get(), eager_task.request.id)
        return Receipt(name, effect_id, _key(name, session, eager_task.name), datetime.now(UTC), DONE_TTL)
    raise InvalidInputError(
        "run_once works only in a running durable task or bot; call the task with `delay()`, "
        "and start a thread's function with `contextvars.copy_context().run`"
    )


def _id_window(runtime: Runtime, effect: Effect) -> timedelta:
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


def _running_effect(arguments: Sequence[object]) -> Effect | None:
    if attempt := current_attempt.get():
        return attempt.run.effect
    batch = current_batch_effects.get()
    if not batch:
        return current_launch.get()
    call_ids = {argument.id for argument in arguments if isinstance(argument, BatchCall)}
    effects = [effect for effect in batch if (effect.task_id if effect.call else effect.effect_id) in call_ids]
    if len(effects) != 1:
        raise InvalidInputError(
            "run_once: a call may be in another batch when it runs again, so each needs its own receipt; "
            "pass exactly one call as an argument, as in `outbox.run_once(name, function, call)`"
        )
    return effects[0]


def _eager_task() -> Any:
    celery = sys.modules.get("celery")
    task = celery.current_app.current_worker_task if celery else None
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
