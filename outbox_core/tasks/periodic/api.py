"""The methods of `Outbox` that set and remove the schedules of tasks."""

# ruff: noqa: PLC0415 - the other modules of this package load cronsim

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.common.system import retry_transient
from outbox_core.engine.run.running import current_tenant
from outbox_core.errors import InvalidInputError, StrictModeError
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.outbox_base import OutboxBase
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sql.rows import is_sql_transaction
from outbox_core.tasks.threads import check_thread_tenant

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from outbox_core.common.limits import Duration
    from outbox_core.common.transactions import Transaction

_T = TypeVar("_T")


class ScheduleMethods(OutboxBase):
    """Sets and removes schedules, in the current MongoDB transaction or that of `session` if there is one."""

    def schedule_task(  # noqa: PLR0913 - keywords
        self,
        name: Id,
        signature: Any,
        *,
        cron: object = None,
        every: Duration | None = None,
        timezone: str | None = None,
        tenant: Id | None = None,
        catch_up: bool | int = False,
        session: object = None,
    ) -> datetime | None:
        """Create or replace a schedule that calls a durable task, and return its next time, or None if it is paused.

        ```python
        outbox.schedule_task("sync-42", sync_customer.s(42), every="15m")
        ```

        `cron` is an expression or a `crontab`, and `timezone` defaults to the app's. After an outage the latest missed
        occurrence runs, or with `catch_up` the last 100 or the given number. Raises InvalidInputError.
        """
        from outbox_core.tasks.periodic.saving import save

        name = require_id(as_id(name), "the schedule's name")
        if not isinstance(signature, dict) or not hasattr(getattr(signature, "app", None), "outbox"):
            raise InvalidInputError(f"schedule {name}: expected the signature of a durable task, such as task.s(1)")
        tenant_id = self._schedules_tenant(signature["options"].get("tenant") if tenant is None else tenant)
        try:
            definition = signature.app.outbox.tasks.define_schedule(  # type: ignore[attr-defined]
                name, signature, tenant_id=tenant_id, cron=cron, every=every, zone=timezone, catch_up=catch_up
            )
        except StrictModeError:
            raise
        except InvalidInputError as error:
            raise InvalidInputError(f"schedule {name}: {error}") from None
        saved = self._write_schedule(tenant_id, session, partial(save, self.store, self.runtime, definition))
        return None if saved.paused else saved.next_at

    def unschedule_task(self, name: Id, *, tenant: Id | None = None, session: object = None) -> bool:
        """Remove a schedule, and return whether it existed. The calls that it has stored still run."""
        from outbox_core.tasks.periodic.store import MongoTaskSchedules
        from outbox_core.tasks.periodic.stored import schedule_key

        tenant_id = self._schedules_tenant(tenant)
        key = schedule_key(tenant_id, require_id(as_id(name), "the schedule's name"))
        return self._write_schedule(tenant_id, session, partial(self.store.part(MongoTaskSchedules).remove, key))

    async def aschedule_task(
        self,
        name: Id,
        signature: Any,
        *,
        session: object = None,
        **options: Any,
    ) -> datetime | None:
        """Like `schedule_task`, without blocking the event loop. `session` may belong to an AsyncMongoClient."""
        schedule = partial(self.schedule_task, name, signature, **options)
        return await self._in_thread(lambda usable: schedule(session=usable), _mongo_transaction(session, self))

    async def aunschedule_task(self, name: Id, *, tenant: Id | None = None, session: object = None) -> bool:
        """Like `unschedule_task`, without blocking the event loop."""
        unschedule = partial(self.unschedule_task, name, tenant=tenant)
        return await self._in_thread(lambda usable: unschedule(session=usable), _mongo_transaction(session, self))

    def _write_schedule(self, tenant_id: str, session: object, write: Callable[[Transaction | None], _T]) -> _T:
        within = _mongo_transaction(session, self)
        if isinstance(within, OutboxTransaction):
            return write(within.transaction)
        if within is not None:
            with self.tenant(tenant_id).transactions.adopt(within) as transaction:
                return write(transaction)
        clock = self.runtime.clock
        deadline = clock.monotonic() + self.runtime.limits.gap_grace.total_seconds()
        return retry_transient(clock, deadline, partial(write, None))

    def _schedules_tenant(self, tenant: Id | None) -> str:
        if tenant is None:
            check_thread_tenant(self.runtime.checks, "", "A schedule is changed")
        return require_id(as_id(current_tenant.get() if tenant is None else tenant), "tenant")


def _mongo_transaction(session: object, outbox: OutboxBase) -> object:
    within = transaction_of(session, outbox)
    if is_sql_transaction(within):
        raise InvalidInputError(
            "a schedule is stored in MongoDB, so it cannot join a SQL transaction; "
            "call a durable task in the transaction, and change the schedule in that task"
        )
    return within
