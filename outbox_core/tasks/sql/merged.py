"""Follow an id that has no task of its own: that of a merged call, or the one that a replacement was given."""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import RANDOM_UUID, TASKS, join_key, split_key, task_key
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import current_tenant
from outbox_core.engine.workflows.places import Place, root_key
from outbox_core.engine.workflows.steps import plain_message

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.tasks.store.results import MongoResults

COPY_RESULT = "outbox.copy_result"

ALIAS_TTL = timedelta(days=400)
"""How long a replacement's own id leads to its call, which may be waiting for a yearly renewal."""


class MergedInto(NamedTuple):
    """The task that runs for a merged call."""

    tenant_id: str
    task_id: str


def merged_into(results: MongoResults, call_ids: Sequence[str], tenant_id: str | None) -> dict[str, MergedInto]:
    """Return the task of each of these calls that the relay has merged, in one tenant or in any."""
    values = results.values(receipt_keys(call_ids, tenant_id), latest=True) if call_ids else {}
    return read_receipts(values, call_ids, tenant_id)


def receipt_keys(call_ids: Iterable[str], tenant_id: str | None) -> list[str]:
    """Return the keys of the receipts of these ids. Of a chosen id, the tenant's own receipt comes first."""
    keys = []
    for call_id in call_ids:
        if not RANDOM_UUID.fullmatch(call_id):
            keys.append(receipt_key(task_key(tenant_id or current_tenant.get(), call_id)))
        keys.append(receipt_key(call_id))
    return keys


def store_alias(results: MongoResults, tenant_id: str, alias: str, task_id: str) -> None:
    """Make `alias` lead to a task. If several tenants choose one alias, it leads to a task only within its tenant."""
    target = task_key(tenant_id, task_id)
    own_key, *shared_keys = receipt_keys([alias], tenant_id)
    results.put(own_key, target, ALIAS_TTL, run=target)  # The tenant's erasure finds it by `run`.
    for key in shared_keys:
        earlier = results.swap({key: target}, target, ALIAS_TTL)[key]
        tenants = sorted({tenant_id, *_tenants_in(earlier)})
        results.put(key, join_key(*tenants[:2]) if len(tenants) > 1 else target, ALIAS_TTL, run=target)


def alias_owners(results: MongoResults, aliases: Collection[str]) -> dict[str, list[str]]:
    """Return the tenant of each of these ids that has a receipt, or two of them if it has several."""
    values = results.values(list(map(receipt_key, aliases)), latest=True) if aliases else {}
    return {alias: _tenants_in(value.text) for alias in aliases if (value := values.get(receipt_key(alias)))}


def _tenants_in(receipt: str) -> list[str]:
    """A receipt is the key of a task or, for an alias that tenants share, the ids of two of those."""
    parts = split_key(receipt)
    return list(parts) if len(parts) == 2 else list(parts[:1])  # noqa: PLR2004 - as the docstring says


def read_receipts(
    values: Mapping[str, StoredValue], call_ids: Iterable[str], tenant_id: str | None
) -> dict[str, MergedInto]:
    """Like `merged_into`, from values that have been read."""
    found = {}
    for call_id in call_ids:
        receipt = next(filter(None, map(values.get, receipt_keys([call_id], tenant_id))), None)
        match receipt and split_key(receipt.text):
            case [owner, _, task_id] if tenant_id in {None, owner}:
                found[call_id] = MergedInto(owner, task_id)
    return found


def followed(results: MongoResults, task_id: str, tenant_id: str | None) -> MergedInto | None:
    """Like `merged_into`, for one call."""
    return merged_into(results, [task_id], tenant_id).get(task_id)


def copies_key(task_id: str) -> str:
    """Return the entry of `related` by which an erasure finds the calls that have copied a task's result."""
    return root_key(f"result:{task_id}")


def copying_results(calls: Sequence[NewTask], merged: Mapping[str, str]) -> list[NewTask]:
    """Return a call of `COPY_RESULT` for each task whose result the senders of merged calls may wait for.

    It waits for the task to end, so the task needs no write and may be finishing. Its key lets one at a time wait.
    """
    by_task: dict[str, list[NewTask]] = defaultdict(list)
    for call in calls:
        task_id = merged.get(call.task_id, call.task_id)
        if call.unique and call.unique.copies_result and task_id != call.task_id:
            by_task[task_id].append(call)
    return [
        NewTask(
            tenant_id=first.tenant_id,
            task_id=f"result:{first.task_id}",
            bot_id=COPY_RESULT,
            message=plain_message(task_id, first.bot_id, first.task_id, *(call.task_id for call in others)),
            queue=StoredQueue.parse(first.queue).name,
            key=OrderingKey(join_key(TASKS, f"result:{task_id}"), blocks=False),
            place=Place(ordinary=[call.task_id for call in (first, *others)], later=[copies_key(task_id)]),
        )
        for task_id, (first, *others) in by_task.items()
    ]
