"""Finding the waiting tasks that the open transactions of unique calls have locked.

A write to such a task would wait, for a minute if the sender was killed. Other effects cost no command here.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.effects.states import State
from outbox_core.errors import ContentionError
from outbox_core.stores.effects import BY_ID, CLAIM_ORDER
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from pymongo.collection import Collection

    Effects = Collection[dict[str, Any]]

_MAX_LOCKED = 32
"""A search that has met this many locked tasks leaves out all unique ones."""


def claimable(
    effects: Effects, query: Mapping[str, Any], fields: Mapping[str, Any], limit: int
) -> list[dict[str, Any]]:
    """Return the first effects of a queue that match a filter and are not locked."""
    skipped: list[Any] = []
    while True:
        with translated():
            cursor = effects.find(query, {**fields, "unique_key": 1}).sort(CLAIM_ORDER).hint("queued")
            found = list(cursor.limit(limit).batch_size(limit))
        locked = list(islice(locked_ids(effects, query["tenant_id"], found), _MAX_LOCKED - len(skipped)))
        if not locked:
            return found
        skipped += locked
        if len(skipped) < _MAX_LOCKED:
            query = {**query, "$and": [{"_id": {"$nin": skipped}}]}
        else:
            query = {**query, "unique_key": None}


def locked_ids(effects: Effects, tenants: object, found: Iterable[Mapping[str, Any]]) -> Iterator[Any]:
    """Yield the ids of the locked tasks among effects that were read with their `unique_key`."""
    ids = [effect["_id"] for effect in found if effect.get("unique_key")]
    groups = [ids] if ids else []
    while groups:
        group = groups.pop()
        if _can_write(effects, tenants, group):
            continue
        if len(group) == 1:
            yield group[0]
        else:
            groups += [group[len(group) // 2 :], group[: len(group) // 2]]


def _can_write(effects: Effects, tenants: object, ids: Sequence[Any]) -> bool:
    """Try a write in a transaction, where a conflict is reported at once. Ending the session aborts it."""
    waiting = [State.PENDING.value, State.BLOCKED.value]
    query = {"_id": {"$in": ids}, "tenant_id": tenants, "state": {"$in": waiting}}
    try:
        with translated(), effects.database.client.start_session() as session:
            session.start_transaction()
            effects.update_many(query, {"$set": {"probed": True}}, hint=BY_ID, session=session)
    except ContentionError:
        return False
    return True
