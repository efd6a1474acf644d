"""The receipts of `run_once`: what identifies one, how its result is encoded, and the protocol of their table."""

from __future__ import annotations

import inspect
import json
import sys
from datetime import UTC, datetime
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from outbox_core.common.ids import task_key
from outbox_core.common.payload import require_json, to_json
from outbox_core.effects.batches import BatchCall
from outbox_core.effects.running import current_batch_effects, current_launch, current_tenant
from outbox_core.effects.steps import require_name
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_attempt, current_step
from outbox_core.tasks.sql.rows import is_sql_session
from outbox_core.tasks.sql.sessions import is_async_sql_session, unscoped

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from outbox_core.effects.model import Effect


class Receipt(NamedTuple):
    """One write of the task or bot `effect_id`, which was stored at `called_at`."""

    name: str
    effect_id: str
    key: str
    called_at: datetime


class Receipts(Protocol):
    """The table of receipts. Every method may raise TransientError."""

    def run(self, session: object, receipt: Receipt, write: Callable[[], str]) -> str:
        """Return the receipt's result. If there is no receipt, call `write` in a savepoint and store its result."""

    async def arun(self, session: object, receipt: Receipt, write: Callable[[], Awaitable[str]]) -> str:
        """Like `run`, for an asynchronous session."""

    def erase(self, effect_ids: Sequence[str]) -> None:
        """Remove the results of these tasks or bots. Their receipts still prevent a second write."""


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


def receipt_for(name: str, session: object, arguments: Sequence[object]) -> Receipt:
    """Identify a write of the running task, step or bot. Raises InvalidInputError."""
    require_name(name, "run_once: the name")
    effect = _running_effect(arguments)
    eager_task = _eager_task()
    if effect and eager_task:
        raise InvalidInputError("run_once: `apply()` has a new id in each run of its caller; use `delay()` instead")
    if effect:
        workflow = effect.call.workflow if effect.call else None
        key = _key(name, session, workflow.replacement if workflow else "")
        return Receipt(name, effect.effect_id, key, effect.created_at)
    if eager_task:
        effect_id = task_key(current_tenant.get(), eager_task.request.id)
        return Receipt(name, effect_id, _key(name, session, eager_task.name), datetime.now(UTC))
    raise InvalidInputError(
        "run_once works only in a running durable task or bot; call the task with `delay()`, "
        "and start a thread's function with `contextvars.copy_context().run`"
    )


def _key(name: str, session: object, replacement: str) -> str:
    """Stored receipts depend on this format. A task may make the same write in each schema of django-tenants."""
    parts = [name, replacement or "", getattr(session, "schema_name", "")]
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
