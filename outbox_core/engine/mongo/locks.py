"""Finding the documents that open transactions have locked, so that no other work waits for them.

A write to such a document would wait, for a minute if the transaction's process was killed. The outbox's own
transactions lock the effects that they settle. An `append` locks the sequence number of its event.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar

import pymongo
from pymongo import WriteConcern
from pymongo.read_preferences import Primary

from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import LOCAL
from outbox_core.engine.mongo.errors import has_timed_out, translated
from outbox_core.engine.mongo.indexes import BY_ID, CLAIM_ORDER
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.internals import note_aborted
from outbox_core.errors import ContentionError, TransientError, WriteConflictError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from pymongo.client_session import ClientSession
    from pymongo.collection import Collection

    Effects = Collection[dict[str, Any]]

_T = TypeVar("_T")

LOCK_WAIT_S = 1.0
"""How long a write that others share may take before its effects are checked for locks."""

_PROBE = {"$set": {"probed": True}}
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
    return locked_among(effects, tenants, [effect["_id"] for effect in found if effect.get("unique_key")])


def locked_among(effects: Effects, tenants: object, ids: list[Any]) -> Iterator[Any]:
    """Yield the ids of the waiting effects that an open transaction holds, whether or not they are unique."""
    groups = [ids] if ids else []
    while groups:
        group = groups.pop()
        query = {"_id": {"$in": group}, "tenant_id": tenants, "state": {"$in": _WAITING}}
        if can_update(effects, query, _PROBE):
            continue
        if len(group) == 1:
            yield group[0]
        else:
            groups += [group[len(group) // 2 :], group[: len(group) // 2]]


def time_limit(seconds: float) -> AbstractContextManager[None]:
    """Make the commands of a block raise TransientError once it has taken this long, as it does if one meets a lock."""
    return pymongo.timeout(seconds)


def unless_locked(effects: Effects, query: Mapping[str, Any], write: Callable[[], _T], *, check_first: bool) -> _T:
    """Call `write`, which updates the effects of a filter on `_id`. Raises WriteConflictError if one is locked.

    Unless `check_first` is set, that costs no command while the write is quick. It must be safe to repeat.
    """
    if not check_first:
        try:
            with time_limit(LOCK_WAIT_S):
                return write()
        except TransientError as error:
            if not has_timed_out(error):
                raise
    if not can_update(effects, query, _PROBE):
        raise WriteConflictError("an open transaction has locked the effect")
    return write()


def can_update(effects: Effects, query: Mapping[str, Any], update: object) -> bool:
    """Return whether an update by id would not wait for an open transaction."""
    return _can_write(effects, [{"q": query, "u": update, "multi": True, "hint": dict(BY_ID)}])


def can_upsert(effects: Effects, keys: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether no open transaction has inserted an effect with one of these ids and tenants.

    Returns False if the trial is aborted before it can tell, as it is while a schema change waits for the collection.
    """
    with suppress(ContentionError):
        return _can_write(effects, [{"q": key, "u": {"$setOnInsert": key}, "upsert": True} for key in keys])
    return False


def _can_write(effects: Effects, trials: Sequence[Mapping[str, Any]]) -> bool:
    """Try update statements in a transaction, where a conflict is reported at once.

    A final, invalid statement makes the server abort the transaction. If that needed another command, a worker that is
    cut off in between would leave all these effects locked.
    """
    last = trials[-1]
    statements = [*trials, {**last, "q": {**last["q"], "$abort": True}}]
    with suppress(WriteConflictError), _trial(effects) as session:
        reply = effects.database.command("update", effects.name, updates=statements, session=session)
        if reply.get("writeErrors"):  # A conflict is raised instead. The real write reports any other error.
            note_aborted(session)
            return True
    return False


def can_insert(collection: Collection[dict[str, Any]], document: Mapping[str, Any]) -> bool:
    """Return whether an insert would not wait for an open transaction. It is tried twice, so the server aborts it."""
    with suppress(WriteConflictError), _trial(collection) as session:
        if insert_all(collection, [dict(document), dict(document)], session):
            note_aborted(session)
            return True
    return False


@contextmanager
def _trial(collection: Collection[dict[str, Any]]) -> Iterator[ClientSession]:
    """Open a transaction that is never committed."""
    with translated(), collection.database.client.start_session() as session:
        # An option that is left out is taken from the URL. Ending the transaction must not wait for a majority.
        session.start_transaction(read_concern=LOCAL, write_concern=WriteConcern(w=1), read_preference=Primary())
        yield session
