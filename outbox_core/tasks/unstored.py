"""Find a call that has been made, but that MongoDB does not show under its id yet."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.run.running import current_tenant
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.output.model import Progress
from outbox_core.tasks.output.sources import read_planned
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.sending.uncommitted import MadeCall, recent_calls
from outbox_core.tasks.sql.rows import text_of_call

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from outbox_core.engine.store.store import Store


class Waits(StrEnum):
    """Why a call is not stored. Each value is the status that a user reads."""

    IN_BLOCK = "waiting until the block that made the call ends"
    FOR_OUTCOME = "waiting until the outcome of the task that made the call is stored"
    FOR_COMMIT = "waiting until the transaction that made the call commits"
    FOR_RELAY = "waiting in PostgreSQL until a worker moves it to MongoDB"
    IN_CANVAS = "waiting until its canvas reaches it"
    AFTER_FAILURE = "not called, because an earlier task of its canvas has failed or was cancelled"


class Unstored(NamedTuple):
    """A call that is not stored. `first` is that call, or the one of its canvas through which it was found."""

    waits: Waits
    first: MadeCall


def find_unstored(  # noqa: PLR0911 - one for each place
    store: Store, rows_wait: Callable[[Sequence[str]], bool | None], task_id: str, tenant_id: str | None
) -> Unstored | None:
    """Look for a call in one tenant or in any, in the order in which it passes through the places.

    It may reach MongoDB meanwhile, so read it there again if this returns None.
    """
    from outbox_core.engine.mongo.client import UnlessIndexIsPending  # noqa: PLC0415 - a sender does not need it
    from outbox_core.tasks.canvas.unreached import held_members  # noqa: PLC0415 - as above

    def among(calls: Iterable[MadeCall]) -> MadeCall | None:
        return next((call for call in calls if task_id in call.ids and tenant_id in {None, call.tenant_id}), None)

    batch, attempt = current_batch.get(), current_attempt.get()
    if batch and (call := among(map(MadeCall.of, batch.calls))):
        return Unstored(Waits.IN_BLOCK, call)
    if attempt and not attempt.is_settled and (call := among(map(MadeCall.of, attempt.run.follow_ons))):
        return Unstored(Waits.FOR_OUTCOME, call)
    if call := among(reversed(recent_calls().copy())):
        if call.is_uncommitted():
            return Unstored(Waits.FOR_COMMIT, call)
        if rows_wait([text_of_call(call.ids[0], call.tenant_id)]):
            return Unstored(Waits.FOR_RELAY, call)
    if rows_wait([text_of_call(task_id, tenant_id)]):
        return Unstored(Waits.FOR_RELAY, MadeCall(tenant_id or "", (task_id,)))
    with UnlessIndexIsPending():
        if planned := _planned(store, task_id, tenant_id):
            return planned
        if call := among(map(MadeCall.of, held_members(store))):
            return Unstored(Waits.IN_CANVAS, call)
    return None


def _planned(store: Store, task_id: str, tenant_id: str | None) -> Unstored | None:
    from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

    with store.part(MongoOutput).reading() as reads:
        by_tenant = read_planned(reads, {task_id}).get(task_id, {})
        owners = [one for one, state in by_tenant.items() if tenant_id in {None, one} and state != Progress.SUCCEEDED]
        if not owners:
            return None
        if len(owners) > 1 and current_tenant.get() not in owners:
            raise InvalidInputError(f"several tenants have a task {task_id}; name the tenant")
        owner = current_tenant.get() if current_tenant.get() in owners else owners[0]
        queue = next((plan.queue for plan in reads.plans({task_id}) if plan.tenant_id == owner), "")
    waits = Waits.AFTER_FAILURE if by_tenant[owner] is Progress.FAILED else Waits.IN_CANVAS
    return Unstored(waits, MadeCall(owner, (task_id,), queue=queue))


def store_batched(task_id: object) -> None:
    """Store the calls of the enclosing `batch` block now, if this is one of them and no event loop would be blocked."""
    batch = current_batch.get()
    if batch and any(task_id in MadeCall.of(call).ids for call in batch.calls):
        batch.flush()
