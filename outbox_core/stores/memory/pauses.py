"""Pause documents and the pause markers on cursors, slots and subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import TASKS, is_id, join_key
from outbox_core.effects.pauses import (
    AUDIT_PAUSED,
    AUDIT_RESUMED,
    NOT_RECORDED,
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
from outbox_core.stores.memory.audit import MemoryAuditLog

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime, timedelta

    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.stores.memory.database import Document, MemoryDatabase

PAUSES, RULES, CONSUMERS = "pauses", "trigger_subscriptions", "lifecycle_consumer_cursors"
_OF_TENANT = ("tenant_slots", "trigger_cursors")
_OF_RULES = (PauseKind.SUBSCRIPTION, PauseKind.BOT)


class MemoryPauses:
    """Implements ports.pauses.Pauses. The lock makes each call atomic, so it cannot race with a new subscription."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def pause(self, scope: Scope, said: OperatorRequest) -> bool:
        with self._database.lock:
            if (standing := active_pause(self._database, scope)) is not None:
                return bool(standing["operation"] == said.operation)
            if was_audited(self._database, scope, AUDIT_PAUSED, said):
                return True
            if scope.kind is PauseKind.SUBSCRIPTION and not self._rules_of(scope):
                raise SubscriptionNotFoundError(f"tenant {scope.tenant_id} has no subscription {scope.name!r}")
            write_pause(self._database, scope, said)
            self._mark(scope, self._database.clock.now())
        return True

    def resume(self, scope: Scope, said: OperatorRequest) -> bool:
        with self._database.lock:
            before = was_audited(self._database, scope, AUDIT_RESUMED, said)
            if before or active_pause(self._database, scope) is None:
                return before
            write_resumption(self._database, scope, said)
            self._mark(scope, None)
        return True

    def all(self) -> Sequence[Pause]:
        with self._database.lock:
            standing = {key: one for key, one in self._database.documents(PAUSES).items() if _stands(one)}
            consumers = [one for one in self._database.documents(CONSUMERS).values() if one.get("retired_at") is None]
        found = [
            Pause(scope=_scope(one), at=one["at"], by=one["by"], why=one["why"])
            for one in standing.values()
            if one["kind"] != PauseKind.CONSUMER
        ]
        # The consumer document determines whether a consumer is paused.
        for row in consumers:
            if (at := row.get("paused_at")) is not None:
                scope = Scope(PauseKind.CONSUMER, row["tenant_id"], row["consumer_id"])
                told = standing.get(scope.key, {})
                found.append(
                    Pause(scope=scope, at=at, by=told.get("by", NOT_RECORDED), why=told.get("why", NOT_RECORDED))
                )
        return sorted(found, key=lambda pause: pause.scope.key)

    def complete(self) -> int:
        completed = 0
        with self._database.lock:
            now = self._database.clock.now()
            for pause in self.all():
                scope = pause.scope
                if scope.kind in _OF_RULES and any(one.get(mark_of(scope)) is None for one in self._rules_of(scope)):
                    self._mark(scope, now)
                    completed += 1
            return completed

    def lifted(self, watch: timedelta) -> Sequence[LiftedPause]:
        with self._database.lock:
            now = self._database.clock.now()
            found = [one for one in self._database.documents(PAUSES).values() if one.get("lifted_at") is not None]
        return [LiftedPause(scope=_scope(one), at=(at := one["lifted_at"]), over=at + watch <= now) for one in found]

    def forget(self, lifted: LiftedPause) -> bool:
        with self._database.lock:
            found = self._database.get(PAUSES, lifted.scope.key)
            if found is None or found.get("lifted_at") != lifted.at:
                return False
            return self._database.delete(PAUSES, lifted.scope.key)

    def holding(self, after: str, limit: int) -> Sequence[str]:
        with self._database.lock:
            rows = list(self._database.documents("trigger_effects").values())
        found = {str(row["tenant_id"]) for row in rows if row.get("state") == State.PAUSED}
        return sorted(tenant for tenant in found if tenant > after)[:limit]

    def free(self, tenants: Collection[str], scopes: Collection[Scope] = ()) -> Sequence[tuple[str, str]]:
        with self._database.lock:
            rows = self._database.documents("trigger_effects").values()
            waiting = [row for row in rows if row.get("state") == State.PAUSED and row["tenant_id"] in tenants]
            # Skip effects with an invalid subscription id.
            named = [
                (row["tenant_id"], str(row["sub_id"]))
                for row in waiting
                if is_id(row.get("sub_id")) or row.get("sub_id") == TASKS
            ]
            keys = {join_key(*one): one for one in named}
            concerned = {rule["_id"] for scope in scopes for rule in self._rules_of(scope)} if scopes else set(keys)
            concerned |= {join_key(tenant, TASKS) for tenant in tenants if may_hold_tasks(scopes, tenant)}
            rules = {key: self._database.get(RULES, key) or {} for key in keys.keys() & concerned}
        return sorted(
            keys[key] for key, rule in rules.items() if all(rule.get(mark) is None for mark in SUBSCRIPTION_MARKS)
        )

    def _mark(self, scope: Scope, at: datetime | None) -> None:
        if scope.kind is PauseKind.TENANT:
            key = scope.tenant_id
            documents = [(name, self._database.get(name, key) or {"_id": key, "tenant_id": key}) for name in _OF_TENANT]
        else:
            documents = [(RULES, rule) for rule in self._rules_of(scope)]
        for collection, document in documents:
            self._database.put(collection, _marked(document, scope, at))

    def _rules_of(self, scope: Scope) -> list[Document]:
        if scope.kind is PauseKind.SUBSCRIPTION:
            found = self._database.get(RULES, join_key(scope.tenant_id, scope.name))
            return [] if found is None else [found]
        return [
            rule
            for rule in self._database.documents(RULES).values()
            if rule.get("bot_id") == scope.name and scope.tenant_id in {"", rule["tenant_id"]}
        ]


def mark_rule(database: MemoryDatabase, rule: Subscription) -> None:
    """Set the markers of a subscription's active pauses. The caller must hold the database lock.

    If a different subscription is stored under the id, it gets only the markers that apply to it.
    """
    for scope in scopes_of_subscription(rule.tenant_id, rule.sub_id, rule.bot_id):
        stored = database.get(RULES, join_key(rule.tenant_id, rule.sub_id))
        if stored is None or (scope.kind is PauseKind.BOT and stored.get("bot_id") != scope.name):
            continue
        if active_pause(database, scope) is not None:
            database.put(RULES, _marked(stored, scope, database.clock.now()))


def pauses_of_rules(database: MemoryDatabase, tenant_id: str) -> frozenset[Scope]:
    """Return the active pauses of a tenant, its subscriptions and its bots, and of bots for all tenants."""
    with database.lock:
        standing = [_scope(one) for one in database.documents(PAUSES).values() if _stands(one)]
    kinds = (PauseKind.TENANT, *_OF_RULES)
    return frozenset(one for one in standing if one.kind in kinds and one.tenant_id in {tenant_id, ""})


def active_pause(database: MemoryDatabase, scope: Scope) -> Document | None:
    """Return the document of an active pause, or None."""
    found = database.get(PAUSES, scope.key)
    return found if found is not None and _stands(found) else None


def write_pause(database: MemoryDatabase, scope: Scope, said: OperatorRequest) -> None:
    """Write a pause and its audit record."""
    named = {"_id": scope.key, "kind": scope.kind.value, "tenant_id": scope.tenant_id, "name": scope.name}
    told = {"by": said.by, "why": said.why, "operation": said.operation}
    database.put(PAUSES, {**named, **told, "at": database.clock.now()})
    _audit(database, scope, AUDIT_PAUSED, said)


def write_resumption(database: MemoryDatabase, scope: Scope, said: OperatorRequest) -> None:
    """Mark a pause as lifted and write the audit record."""
    found = active_pause(database, scope)
    if found is not None and scope.kind in _OF_RULES:
        database.put(PAUSES, {**found, "lifted_at": database.clock.now()})
    else:
        database.delete(PAUSES, scope.key)
    _audit(database, scope, AUDIT_RESUMED, said)


def was_audited(database: MemoryDatabase, scope: Scope, code: str, said: OperatorRequest) -> bool:
    """Return whether an earlier attempt of this operation already committed."""
    key = join_key(scope.auditor, scope.audit_key(code, said.operation))
    return database.get("run_audit", key) is not None


def _audit(database: MemoryDatabase, scope: Scope, code: str, said: OperatorRequest) -> None:
    what = scope.audit_key(code, said.operation).removeprefix(join_key(code, ""))
    detail = scope.detail(said.operation)
    MemoryAuditLog(database, scope.auditor).write(code, scope.subject, what, said.by, said.why, detail)


def _marked(document: Document, scope: Scope, at: datetime | None) -> Document:
    kept = {name: value for name, value in document.items() if name != mark_of(scope)}
    return kept if at is None else {**kept, mark_of(scope): at}


def _stands(document: Document) -> bool:
    return document.get("lifted_at") is None


def _scope(document: Document) -> Scope:
    return Scope(PauseKind(document["kind"]), document["tenant_id"], document["name"])
