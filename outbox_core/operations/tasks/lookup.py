"""Find a stored task by its id alone, and show the match of a subscribed task as the call that it will make."""

from __future__ import annotations

import json
from collections import defaultdict
from itertools import groupby
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import TASKS, is_event_id, is_id, is_text, split_key, task_key
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.events.model import Event, event_argument
from outbox_core.events.subscriptions import Subscription
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.tasks.display import STEP_SECRETS, hidden_in_message
from outbox_core.tasks.sql.merged import followed
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.matches import MongoMatches
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.store.store import Store

_MAX_TENANTS_NAMED = 5


def find_task(store: Store, any_id: object, tenant_id: str | None) -> StoredEffect:
    """Return the effect with this task id or effect id. Raises EffectNotFoundError or InvalidInputError."""
    parts = split_key(any_id) if isinstance(any_id, str) and is_text(any_id) else ()
    match parts:
        case [task_id] if is_event_id(task_id):
            return _find_in(store, task_id, tenant_id)
        case [owner, kind, task_id] if kind == TASKS and is_id(owner) and is_event_id(task_id):
            if tenant_id not in {None, owner}:
                raise _not_found(task_id, tenant_id)
            return _find_in(store, task_id, owner)
        case [owner, kind, _, *_] if kind != TASKS and is_id(owner):
            return recognized(
                store, StoredEffect(store.tenant(tenant_id or owner).part(MongoAdministeredEffects).get(str(any_id)))
            )
        case _:
            raise InvalidInputError(f"{any_id!r:.80} is not a task id")


def recognized(store: Store, effect: StoredEffect) -> StoredEffect:
    """Return an effect as a match if it is the launch of a task."""
    if effect.kind != LAUNCH or effect.is_match:
        return effect
    return effect.with_subscribed(store.part(MongoSearch).subscribed_tasks())


def _find_in(store: Store, task_id: str, tenant_id: str | None) -> StoredEffect:
    """Return the task with an id, or the one into which that call was merged, in one tenant or in any."""
    found = store.part(MongoResults).tasks([task_id], tenant_id)
    if not found and (merged := followed(store.part(MongoResults), task_id, tenant_id)):
        found = store.part(MongoResults).tasks([merged.task_id], merged.tenant_id)
    if not found and (matches := store.part(MongoMatches).with_ids([task_id], tenant_id)):
        # A match may have made its call since the first read.
        found = [match for match in matches if not match.has_made_call] or store.part(MongoResults).tasks(
            [task_id], tenant_id
        )
    found = [task for task in found if is_id(task.tenant_id)]
    if len(found) > 1:
        tenants = ", ".join(sorted(task.tenant_id for task in found)[:_MAX_TENANTS_NAMED])
        raise InvalidInputError(f"{len(found)} tenants have a task {task_id!r}; name the tenant, such as {tenants}")
    for task in found:  # That read has only the fields of a result.
        if (
            whole := store.tenant(task.tenant_id)
            .part(MongoAdministeredEffects)
            .stored([task.effect_id])
            .get(task.effect_id)
        ):
            return recognized(store, whole)
    raise _not_found(task_id, tenant_id)


def _not_found(task_id: str, tenant_id: str | None) -> EffectNotFoundError:
    where = f"tenant {tenant_id} has" if tenant_id else "there is"
    return EffectNotFoundError(
        f"{where} no task {task_id!r:.200}; a chain's step is stored when the previous one ends, "
        "a finished task expires, and an ordinary task is never stored"
    )


def rows_by_id(store: Store, effect_ids: Iterable[str]) -> list[StoredEffect]:
    """Return the stored effects with these ids, with one read for each tenant."""
    groups = groupby(sorted(effect_ids), lambda one: split_key(one)[0])
    found = (
        store.tenant(tenant).part(MongoAdministeredEffects).stored(list(ids)) for tenant, ids in groups if is_id(tenant)
    )
    return [row for rows in found for row in rows.values()]


def with_all_steps(store: Store, task: StoredEffect) -> StoredEffect:
    """Return a task of any tenant with the steps that it has moved to pages."""
    tenant_id = split_key(task.effect_id)[0]
    return with_paged_steps(store.tenant(tenant_id), task) if is_id(tenant_id) else task


def by_tenant(rows: Iterable[StoredEffect]) -> Mapping[str, list[StoredEffect]]:
    """Group stored effects by the tenant in their ids."""
    found = defaultdict(list)
    for row in rows:
        found[split_key(row.effect_id)[0]].append(row)
    return found


def with_arguments(store: Store, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
    """Complete the calls of these effects for display. The result must not be stored."""
    return with_event_arguments(store, with_undone_secrets(store, rows))


def with_event_arguments(store: Store, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
    """Give the matches among these effects their arguments, with one read of their events and subscriptions."""
    matches = [row for row in rows if row.is_match and not row.has_message and is_id(row.tenant_id)]
    if not matches:
        return list(rows)
    event_ids: dict[str, set[str]] = defaultdict(set)
    sub_ids: dict[str, set[str]] = defaultdict(set)
    for match in matches:
        event_ids[match.tenant_id].add(match.event_id)
        sub_ids[match.tenant_id].add(match.sub_id)
    stored = store.group(list(event_ids)).part(MongoGroup).launches(event_ids, sub_ids)
    completed = {}
    for match in matches:
        of_tenant = stored[match.tenant_id]
        event = of_tenant.events.get(match.event_id)
        if isinstance(event, Event):
            kwargs = _keywords(of_tenant.subscriptions.get(match.sub_id), event)
            completed[match.effect_id] = match.with_message(json.dumps({"kwargs": kwargs}, default=str))
    return [completed.get(row.effect_id, row) for row in rows]


def with_undone_secrets(store: Store, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
    """Give each call of `outbox.undo` the secret arguments of its task, because its steps have that task's names."""
    keys = {row.effect_id: task_key(row.tenant_id, row.place.parent) for row in rows if row.name == UNDO and row.place}
    secrets = {task.effect_id: hidden_in_message(task.message) for task in rows_by_id(store, keys.values())}
    return [
        row.with_message(json.dumps({**read_message(row.message), STEP_SECRETS: found}))
        if (found := secrets.get(keys.get(row.effect_id, "")))
        else row
        for row in rows
    ]


def _keywords(subscription: Subscription | str | None, event: Event) -> dict[str, Any]:
    """The event is shown even if the task will not receive it, because nothing else tells the matches apart."""
    if not isinstance(subscription, Subscription):
        return {"event": event_argument(event)}
    return {subscription.args_var or "event": event_argument(event), **subscription.vars}


def with_calls(store: Store, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
    """Replace each match that has made its call by that task, if it is stored."""
    call_keys = {row.effect_id: row.call_key for row in rows if row.has_made_call}
    calls = {call.effect_id: call for call in rows_by_id(store, call_keys.values())}
    current = [calls.get(row.call_key, row) if row.has_made_call else row for row in rows]
    return list({row.effect_id: row for row in current}.values())
