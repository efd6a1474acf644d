"""Decode the stored documents of pauses."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import split_key
from outbox_core.common.times import Time
from outbox_core.engine.mongo.decoding import StoredDocument, Text
from outbox_core.engine.pauses.scopes import NOT_RECORDED, LiftedPause, Pause, PauseKind, Scope
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping


PAUSES = "pauses"

IS_OVER = {"$and": [{"$eq": [{"$type": "$until"}, "date"]}, {"$lte": ["$until", "$$NOW"]}]}
"""The MongoDB expression for whether a pause has reached its end time."""

SUBSCRIPTION_KINDS = (PauseKind.SUBSCRIPTION, PauseKind.BOT)
"""The kinds of pause that are also marked in the documents of subscriptions."""

CURSORS = "lifecycle_consumer_cursors"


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
