"""Finding the effects that open transactions have locked, such as the waiting tasks that unique calls update.

A write to such a task would wait, for a minute if the sender was killed. Other effects cost no command here.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from pymongo import WriteConcern
from pymongo.read_preferences import Primary

from outbox_core.effects.states import State
from outbox_core.errors import ContentionError
from outbox_core.stores.mongo.client import LOCAL
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.indexes import BY_ID, CLAIM_ORDER
from outbox_core.stores.mongo.internals import note_aborted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from pymongo.collection import Collection

    Effects = Collection[dict[str, Any]]

_WAITING = [State.PENDING.value, State.BLOCKED.value]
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
        query = {"_id": {"$in": group}, "tenant_id": tenants, "state": {"$in": _WAITING}}
        if can_update(effects, query, {"$set": {"probed": True}}):
            continue
        if len(group) == 1:
            yield group[0]
        else:
            groups += [group[len(group) // 2 :], group[: len(group) // 2]]


def can_update(effects: Effects, query: Mapping[str, Any], update: object) -> bool:
    """Try an update by id in a transaction, where a conflict is reported at once.

    A second, invalid statement makes the server abort the transaction. If that needed another command, a worker that is
    cut off in between would leave all these effects locked.
    """
    trial = {"q": query, "u": update, "multi": True, "hint": dict(BY_ID)}
    statements = [trial, {**trial, "q": {**query, "$abort": True}}]
    with suppress(ContentionError), translated(), effects.database.client.start_session() as session:
        # An option that is left out is taken from the URL. Ending the transaction must not wait for a majority.
        session.start_transaction(read_concern=LOCAL, write_concern=WriteConcern(w=1), read_preference=Primary())
        reply = effects.database.command("update", effects.name, updates=statements, session=session)
        if [error["index"] for error in reply.get("writeErrors", ())] == [1]:
            note_aborted(session)
            return True
    return False
