"""Pause documents and the pause markers on cursors, slots and subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import TASKS, join_key
from outbox_core.effects.pauses import (
    AUDIT_PAUSED,
    AUDIT_RESUMED,
    SUBSCRIPTION_MARKS,
    LiftedPause,
    Pause,
    PauseKind,
    Scope,
    mark_of,
    may_hold_tasks,
    scopes_of_subscription,
)
from outbox_core.effects.states import State
from outbox_core.errors import SubscriptionNotFoundError
from outbox_core.stores.codec.lifecycle import CURSORS
from outbox_core.stores.codec.pauses import (
    PAUSES,
    SUBSCRIPTION_KINDS,
    TENANT_MARKED,
    active_pauses,
    lifted_pauses,
    pause_document,
    scopes_for_tenant,
    scopes_of,
    subscription_keys,
)
from outbox_core.stores.memory.audit import MemoryAuditLog

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime, timedelta

    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_SUBSCRIPTIONS = "trigger_subscriptions"


class MemoryPauses:
    """Implements `PauseStore`. The lock makes each call atomic, so it cannot race with a new subscription."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def pause(self, scope: Scope, request: OperatorRequest) -> bool:
        with self._database.lock:
            active = _find_active(self._database, scope)
            if active is not None:
                return bool(active["operation"] == request.operation)
            if _was_audited(self._database, scope, AUDIT_PAUSED, request):
                return True
            if scope.kind is PauseKind.SUBSCRIPTION and not self._subscriptions_in(scope):
                raise SubscriptionNotFoundError(f"tenant {scope.tenant_id} has no subscription {scope.name!r}")
            write_pause(self._database, scope, request)
            self._mark(scope, self._database.clock.now())
        return True

    def resume(self, scope: Scope, request: OperatorRequest) -> bool:
        with self._database.lock:
            before = _was_audited(self._database, scope, AUDIT_RESUMED, request)
            if before or _find_active(self._database, scope) is None:
                return before
            write_resumption(self._database, scope, request)
            self._mark(scope, None)
        return True

    def all(self) -> Sequence[Pause]:
        with self._database.lock:
            consumers = self._database.documents(CURSORS).values()
            paused = [one for one in consumers if one.get("paused_at") is not None and one.get("retired_at") is None]
            return active_pauses(_all_active(self._database), paused)

    def complete(self) -> int:
        completed = 0
        with self._database.lock:
            now = self._database.clock.now()
            for scope in scopes_of(_all_active(self._database)):
                if scope.kind not in SUBSCRIPTION_KINDS:
                    continue
                if any(document.get(mark_of(scope)) is None for document in self._subscriptions_in(scope)):
                    self._mark(scope, now)
                    completed += 1
        return completed

    def lifted(self, watch: timedelta) -> Sequence[LiftedPause]:
        with self._database.lock:
            now = self._database.clock.now()
            found = [one for one in self._database.documents(PAUSES).values() if one.get("lifted_at") is not None]
        return lifted_pauses({**document, "over": document["lifted_at"] + watch <= now} for document in found)

    def forget(self, lifted: LiftedPause) -> bool:
        with self._database.lock:
            found = self._database.get(PAUSES, lifted.scope.key)
            if found is None or found.get("lifted_at") != lifted.at:
                return False
            return self._database.delete(PAUSES, lifted.scope.key)

    def holding(self, after: str, limit: int) -> Sequence[str]:
        found = {str(effect["tenant_id"]) for effect in self._paused_effects()}
        return sorted(tenant for tenant in found if tenant > after)[:limit]

    def free(self, tenants: Collection[str], scopes: Collection[Scope] = ()) -> Sequence[tuple[str, str]]:
        with self._database.lock:
            waiting = subscription_keys(effect for effect in self._paused_effects() if effect["tenant_id"] in tenants)
            keys = set(waiting)
            if scopes:
                in_scope = {document["_id"] for scope in scopes for document in self._subscriptions_in(scope)}
                in_scope |= {join_key(tenant, TASKS) for tenant in tenants if may_hold_tasks(scopes, tenant)}
                keys &= in_scope
            return sorted(waiting[key] for key in keys if not self._is_marked(key))

    def _paused_effects(self) -> list[Document]:
        with self._database.lock:
            effects = self._database.documents("trigger_effects").values()
            return [effect for effect in effects if effect.get("state") == State.PAUSED]

    def _is_marked(self, key: str) -> bool:
        document = self._database.get(_SUBSCRIPTIONS, key) or {}
        return any(document.get(mark) is not None for mark in SUBSCRIPTION_MARKS)

    def _mark(self, scope: Scope, at: datetime | None) -> None:
        if scope.kind is PauseKind.TENANT:
            key = scope.tenant_id
            documents = [
                (name, self._database.get(name, key) or {"_id": key, "tenant_id": key}) for name in TENANT_MARKED
            ]
        else:
            documents = [(_SUBSCRIPTIONS, document) for document in self._subscriptions_in(scope)]
        for collection, document in documents:
            self._database.put(collection, _marked(document, scope, at))

    def _subscriptions_in(self, scope: Scope) -> list[Document]:
        if scope.kind is PauseKind.SUBSCRIPTION:
            found = self._database.get(_SUBSCRIPTIONS, join_key(scope.tenant_id, scope.name))
            return [] if found is None else [found]
        return [
            document
            for document in self._database.documents(_SUBSCRIPTIONS).values()
            if document.get("bot_id") == scope.name and scope.tenant_id in {"", document["tenant_id"]}
        ]


def mark_subscription(database: MemoryDatabase, subscription: Subscription) -> None:
    """Set the markers of a subscription's active pauses. The caller must hold the database lock.

    If a different subscription is stored under the id, it gets only the markers that apply to it.
    """
    for scope in scopes_of_subscription(subscription.tenant_id, subscription.sub_id, subscription.bot_id):
        stored = database.get(_SUBSCRIPTIONS, join_key(subscription.tenant_id, subscription.sub_id))
        if stored is None or (scope.kind is PauseKind.BOT and stored.get("bot_id") != scope.name):
            continue
        if _find_active(database, scope) is not None:
            database.put(_SUBSCRIPTIONS, _marked(stored, scope, database.clock.now()))


def pauses_of_tenant(database: MemoryDatabase, tenant_id: str) -> frozenset[Scope]:
    """Return the active pauses of a tenant, its subscriptions and its bots, and of bots for all tenants."""
    with database.lock:
        return scopes_for_tenant(scopes_of(_all_active(database)), tenant_id)


def _all_active(database: MemoryDatabase) -> list[Document]:
    return [document for document in database.documents(PAUSES).values() if document.get("lifted_at") is None]


def _find_active(database: MemoryDatabase, scope: Scope) -> Document | None:
    """Return the document of an active pause, or None."""
    found = database.get(PAUSES, scope.key)
    return found if found is not None and found.get("lifted_at") is None else None


def write_pause(database: MemoryDatabase, scope: Scope, request: OperatorRequest) -> None:
    """Write a pause and its audit record."""
    database.put(PAUSES, {**pause_document(scope, request), "at": database.clock.now()})
    _audit(database, scope, AUDIT_PAUSED, request)


def write_resumption(database: MemoryDatabase, scope: Scope, request: OperatorRequest) -> None:
    """Mark a pause as lifted and write the audit record."""
    found = _find_active(database, scope)
    if found is not None and scope.kind in SUBSCRIPTION_KINDS:
        database.put(PAUSES, {**found, "lifted_at": database.clock.now()})
    else:
        database.delete(PAUSES, scope.key)
    _audit(database, scope, AUDIT_RESUMED, request)


def _was_audited(database: MemoryDatabase, scope: Scope, code: str, request: OperatorRequest) -> bool:
    """Return whether an earlier attempt of this operation already committed."""
    key = join_key(scope.auditor, scope.audit_key(code, request.operation))
    return database.get("run_audit", key) is not None


def _audit(database: MemoryDatabase, scope: Scope, code: str, request: OperatorRequest) -> None:
    what = scope.audit_key(code, request.operation).removeprefix(join_key(code, ""))
    detail = scope.detail(request.operation)
    MemoryAuditLog(database, scope.auditor).write(code, scope.subject, what, request.by, request.why, detail)


def _marked(document: Document, scope: Scope, at: datetime | None) -> Document:
    kept = {name: value for name, value in document.items() if name != mark_of(scope)}
    return kept if at is None else {**kept, mark_of(scope): at}
