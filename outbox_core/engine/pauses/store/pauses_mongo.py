"""Read the stored pauses from MongoDB, and move effects into and out of the paused state."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import OWN_TASKS, is_id, split_key
from outbox_core.common.times import Time
from outbox_core.engine.model import states
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.decoding import StoredDocument, Text
from outbox_core.engine.mongo.documents import ids_of
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, OLDEST_DUE
from outbox_core.engine.pauses.scopes import NOT_RECORDED, LiftedPause, Pause, PauseKind, Scope, Unrunnable
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.queues_codec import in_queue
from outbox_core.engine.store.transitions_codec import DUE
from outbox_core.engine.workflows.versions import VERSION
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from pymongo.database import Database

_BATCH = 1_000
ACTIVE: dict[str, Any] = {"lifted_at": None}

PAUSES = "pauses"

IS_OVER = {"$and": [{"$eq": [{"$type": "$until"}, "date"]}, {"$lte": ["$until", "$$NOW"]}]}
"""The MongoDB expression for whether a pause has reached its end time."""

SUBSCRIPTION_KINDS = (PauseKind.SUBSCRIPTION, PauseKind.BOT)
"""The kinds of pause that are also marked in the documents of subscriptions."""

CURSORS = "lifecycle_consumer_cursors"


class MongoPauseReads:
    """The reader of all tenants' active pauses. The engine only obeys pauses; operators set and lift them."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database.with_options(codec_options=TOLERANT)
        self._pauses = self._database[PAUSES]

    def all(self) -> Sequence[Pause]:
        """Return the active pauses, including consumers', by kind, tenant and name. Malformed ones are skipped."""
        paused = {"paused_at": {"$type": "date"}, "retired_at": None}
        wanted = {"tenant_id": 1, "consumer_id": 1, "paused_at": 1}
        with translated():
            documents = list(self._pauses.find(ACTIVE).hint("_id_").batch_size(_BATCH))
            consumers = list(self._database[CURSORS].find(paused, wanted, hint="paused").batch_size(_BATCH))
        return active_pauses(documents, consumers)

    def of_tenant(self, tenant_id: str) -> frozenset[Scope]:
        """Return the active pauses that apply to a tenant's events and effects."""
        return scopes_for_tenant(self._active_scopes(), tenant_id)

    def by_tenant(self, tenant_ids: Iterable[str]) -> dict[str, frozenset[Scope]]:
        """Return `of_tenant` for several tenants, with one read."""
        active = self._active_scopes()
        return {tenant_id: scopes_for_tenant(active, tenant_id) for tenant_id in tenant_ids}

    def _active_scopes(self) -> list[Scope]:
        with translated():
            found = list(self._pauses.find(ACTIVE, {"_id": 1}).hint(BY_ID).batch_size(_BATCH))
        return scopes_of(found)


class Pausing(EffectCollections):
    """The methods for pauses."""

    def pause_due(self, sub_ids: Collection[str], limit: int) -> int:
        """Pause these subscriptions' effects among the first `limit` that are due. Return the count.

        Claiming a paused subscription's effects batch by batch would delay the effects behind them. Claimed effects are
        not changed, because their workers handle them.
        """
        query = {"tenant_id": self._tenant, "state": State.PENDING.value, **DUE}
        fields = ["sub_id", "unique_key"]
        due = self._find(EFFECTS, query, fields, hint="live", sort=OLDEST_DUE, limit=limit, batch_size=limit + 1)
        held = [one for one in due if isinstance(one.get("sub_id"), str) and one["sub_id"] in sub_ids]
        locked = self._locked(held)
        ids = [one["_id"] for one in held if one["_id"] not in locked]
        return self._move(states.PAUSE_DUE, ids, TransitionValues())

    def resume(self, sub_id: str, limit: int, but: Collection[Scope] = (), default_queue: str = "") -> int:
        """Make up to `limit` paused effects of a subscription pending, oldest due first. Return the count.

        An effect remains paused if one of the pauses in `but` applies to it; `default_queue` is needed to decide that.
        The others keep their due order. 0 means that none remain, even with concurrent callers.
        """
        query: dict[str, Any] = {"tenant_id": self._tenant, "sub_id": sub_id, "state": State.PAUSED.value}
        if but:
            query["$nor"] = [_selected_by(scope, default_queue) for scope in but]
        while True:
            paused = self._find(
                EFFECTS, query, ["_id"], hint="paused", sort=OLDEST_DUE, limit=limit, batch_size=limit + 1
            )
            resumed = self._move(states.RESUME, ids_of(paused), TransitionValues())
            # If another process resumed this batch, more paused effects may remain.
            if resumed or not paused:
                return resumed


def unrunnable_filter(calls: Unrunnable) -> dict[str, Any]:
    """Return the filter that matches `calls`. It excludes revoked calls, because any worker can end them."""
    query: dict[str, Any] = {"kind": TASK, "queue": calls.queue or None, "bot_id": calls.bot_id}
    query["revoked"] = {"$ne": True}
    if calls.pause and is_id(calls.pause.tenant_id):
        query["tenant_id"] = calls.pause.tenant_id
    if calls.pause and calls.pause.kind is PauseKind.SUBSCRIPTION:
        query |= _selected_by(calls.pause, "")
    if calls.version == 1:
        query["$or"] = [{VERSION: 1}, {VERSION: None, "steps": {"$exists": True}}]
    elif calls.version:
        query[VERSION] = calls.version
    return query


def _selected_by(scope: Scope, default_queue: str) -> dict[str, Any]:
    """Return the filter for the tasks that a pause applies to. It must agree with `Scope.holds_task`."""
    if scope.kind is PauseKind.SUBSCRIPTION:
        return {"origin.sub_id": scope.name, "origin.shared": {"$ne": True}}
    if scope.kind is PauseKind.BOT:
        return {"bot_id": scope.name}
    own = {"bot_id": {"$regex": OWN_TASKS.pattern}}
    if scope.kind is PauseKind.PATTERN:
        return {"bot_id": {"$regex": scope.regex}, "$nor": [own]}
    queues = (scope.name, "") if scope.name == default_queue else (scope.name,)
    return {"$or": [clause for queue in queues for clause in in_queue(queue)], "$nor": [own]}


class PauseDocument(StoredDocument):
    """The stored form of a pause."""

    kind: Text
    tenant_id: Text = ""
    name: Text = ""
    at: Time
    by: Text = ""
    why: Text = ""
    automatic: bool | None = None
    """See `Pause.is_automatic`. If it is missing, the author and the reason tell."""
    until: Time | None = None
    lifted_at: Time | None = None
    """When it was lifted. The document is kept, because workers may still pause effects that they had claimed."""
    over: bool = False
    """See `LiftedPause.over`. It is not stored: the store computes it when it reads lifted pauses."""


def active_pauses(documents: Iterable[Mapping[str, Any]], consumers: Iterable[Mapping[str, Any]]) -> list[Pause]:
    """Return the pauses in key order, given the active pause documents and the paused consumers.

    A consumer's own document says whether it is paused. Its pause document only adds who paused it and why.
    """
    recorded = dict(_decoded(documents))
    pauses = [
        Pause(
            scope=scope,
            at=stored.at,
            by=stored.by,
            why=stored.why,
            until=stored.until,
            is_automatic=_is_automatic(stored),
        )
        for scope, stored in recorded.items()
        if scope.kind is not PauseKind.CONSUMER
    ]
    for consumer in consumers:
        try:
            scope = Scope(PauseKind.CONSUMER, consumer.get("tenant_id", ""), consumer.get("consumer_id", ""))
        except InvalidInputError:
            continue
        stored = recorded.get(scope)
        by = stored.by if stored else NOT_RECORDED
        why = stored.why if stored else NOT_RECORDED
        pauses.append(Pause(scope=scope, at=consumer["paused_at"], by=by, why=why))
    return sorted(pauses, key=lambda pause: pause.scope.key)


def _is_automatic(stored: PauseDocument) -> bool:
    if stored.automatic is None:  # These are the texts of the pauses without the field. Do not reword them.
        return stored.by == "outbox" and stored.why.endswith("answered 410 Gone")
    return stored.automatic


def lifted_pauses(documents: Iterable[Mapping[str, Any]]) -> list[LiftedPause]:
    """Decode the lifted pauses among these documents."""
    return [
        LiftedPause(scope=scope, at=stored.lifted_at, over=stored.over)
        for scope, stored in _decoded(documents)
        if stored.lifted_at is not None
    ]


def _decoded(documents: Iterable[Mapping[str, Any]]) -> Iterator[tuple[Scope, PauseDocument]]:
    """Yield the scope and the decoded form of each document, and skip the malformed ones."""
    for document in documents:
        try:
            stored = PauseDocument.model_validate(document)
            scope = Scope(PauseKind(stored.kind), stored.tenant_id, stored.name)
        except (ValueError, InvalidInputError):
            continue
        yield scope, stored


def scopes_of(documents: Iterable[Mapping[str, Any]]) -> list[Scope]:
    """Return the scopes of pause documents, and skip ids of an unknown format.

    Only the ids are read, so that a pause with malformed fields still applies.
    """
    scopes = []
    for document in documents:
        with suppress(ValueError, InvalidInputError):
            kind, tenant_id, name = split_key(str(document["_id"]))
            scopes.append(Scope(PauseKind(kind), tenant_id, name))
    return scopes


def scopes_for_tenant(scopes: Iterable[Scope], tenant_id: str) -> frozenset[Scope]:
    """Return the scopes that apply to a tenant, including those for all tenants, but not those of consumers."""
    return frozenset(scope for scope in scopes if scope.kind is not PauseKind.CONSUMER and scope.applies_to(tenant_id))
