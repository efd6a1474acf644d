"""Pause documents and the pause markers on cursors, slots and subscriptions."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from pymongo import ReturnDocument

from outbox_core.common.ids import TASKS, is_id, join_key, split_key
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
from outbox_core.errors import InvalidInputError, InvariantError, SubscriptionNotFoundError
from outbox_core.stores.codec.base import StoredDocument, Text
from outbox_core.stores.mongo.audit import audited, write_audit
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.effects.rows import BY_ID
from outbox_core.stores.mongo.effects.transitions import NOW
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.inserts import insert_all
from outbox_core.stores.mongo.lifecycle.rows import CURSORS
from outbox_core.stores.mongo.transactions import session_of, transacted

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.stores.mongo.inserts import Rejection
    from outbox_core.stores.mongo.transactions import MongoTransactions

_T = TypeVar("_T")

PAUSES = "pauses"
RULES = "trigger_subscriptions"
_OF_TENANT = ("tenant_slots", "trigger_cursors")
_AT_ONCE = 1_000
_STANDS: dict[str, Any] = {"lifted_at": None}
_OF_RULES = (PauseKind.SUBSCRIPTION, PauseKind.BOT)
_UNMARKED = dict.fromkeys(SUBSCRIPTION_MARKS)


class PauseDocument(StoredDocument):
    """A pause. A lifted one is kept with `lifted_at`, because in-flight effects may still be paused."""

    kind: Text
    tenant_id: Text = ""
    name: Text = ""
    at: datetime
    by: Text = ""
    why: Text = ""
    lifted_at: datetime | None = None
    over: bool = False

    def scope(self) -> Scope:
        """Return what is paused."""
        return Scope(PauseKind(self.kind), self.tenant_id, self.name)


class MongoPauses:
    """Implements ports.pauses.Pauses.

    A subscription is stored with the markers of its active pauses. If it is created while its bot is being paused,
    neither transaction sees the other. Both therefore check again after committing, and the later one sets the marker.
    That transaction also writes the pause document, so it conflicts with a concurrent resume and one of the two
    retries.
    """

    def __init__(
        self,
        database: Database[dict[str, Any]],
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        transactions: MongoTransactions,
    ) -> None:
        self._database = database.with_options(codec_options=TOLERANT)
        self._pauses = self._database[PAUSES]
        self._limits = limits
        self._clock = clock
        self._entropy = entropy
        self._transactions = transactions

    def pause(self, scope: Scope, said: OperatorRequest) -> bool:
        """See the port."""

        def write(transaction: Transaction) -> None:
            with translated():
                found = _mark(transaction, scope)
                if (standing := _standing(transaction, scope)) is not None:
                    raise _AsItWasError(done=standing.get("operation") == said.operation)
                if done_before(transaction, scope, AUDIT_PAUSED, said):
                    raise _AsItWasError(done=True)
                if not found and scope.kind is PauseKind.SUBSCRIPTION:
                    raise SubscriptionNotFoundError(f"tenant {scope.tenant_id} has no subscription {scope.name!r}")
                write_pause(transaction, scope, said)

        paused = self._changed(write)
        if paused and scope.kind is PauseKind.BOT:
            self._mark_late(scope)
        return paused

    def resume(self, scope: Scope, said: OperatorRequest) -> bool:
        """See the port."""

        def write(transaction: Transaction) -> None:
            with translated():
                _lift(transaction, scope)
                standing = _standing(transaction, scope)
                if standing is None or done_before(transaction, scope, AUDIT_RESUMED, said):
                    raise _AsItWasError(done=done_before(transaction, scope, AUDIT_RESUMED, said))
                write_resumption(transaction, scope, said, standing["now"])

        return self._changed(write)

    def all(self) -> Sequence[Pause]:
        """Malformed documents are skipped."""
        told = {
            (scope := stored.scope()).key: Pause(scope=scope, at=stored.at, by=stored.by, why=stored.why)
            for stored in self._read(_STANDS, "_id_")
        }
        others = [one for one in told.values() if one.scope.kind is not PauseKind.CONSUMER]
        return sorted([*others, *self._consumers(told)], key=lambda pause: pause.scope.key)

    def _consumers(self, told: Mapping[str, Pause]) -> Iterator[Pause]:
        """Yield a pause for each consumer marked as paused, with the details from `told`."""
        query = {"paused_at": {"$type": "date"}, "retired_at": None}
        with translated():
            wanted = {"tenant_id": 1, "consumer_id": 1, "paused_at": 1}
            rows = list(self._database[CURSORS].find(query, wanted, hint="paused").batch_size(_AT_ONCE))
        for row in rows:
            try:
                scope = Scope(PauseKind.CONSUMER, row.get("tenant_id", ""), row.get("consumer_id", ""))
            except InvalidInputError:
                continue
            said = told.get(scope.key)
            by, why = (NOT_RECORDED, NOT_RECORDED) if said is None else (said.by, said.why)
            yield Pause(scope=scope, at=row["paused_at"], by=by, why=why)

    def of_rules(self, tenant_id: str) -> frozenset[Scope]:
        """Return the active pauses of a tenant, its subscriptions and its bots, and of bots for all tenants."""
        return self.by_tenant([tenant_id])[tenant_id]

    def by_tenant(self, tenant_ids: Iterable[str]) -> dict[str, frozenset[Scope]]:
        """Return `of_rules` for several tenants, with one read."""
        active = self._standing((PauseKind.TENANT, *_OF_RULES))
        return {one: frozenset(scope for scope in active if scope.tenant_id in {one, ""}) for one in tenant_ids}

    def complete(self) -> int:
        rules = self._database[RULES]
        completed = 0
        for scope in self._standing(_OF_RULES):
            query, hint = _rules_of(scope)
            with translated():
                unmarked = rules.find_one({**query, mark_of(scope): None}, {"_id": 1}, hint=hint)
            completed += unmarked is not None and self._mark_late(scope)
        return completed

    def _standing(self, kinds: Sequence[PauseKind]) -> list[Scope]:
        """Read paused scopes from the keys only, so that a malformed pause still applies."""
        with translated():
            found = list(self._pauses.find(_STANDS, {"_id": 1}).hint(BY_ID).batch_size(_AT_ONCE))
        scopes = [_scope_of(str(one["_id"])) for one in found]
        return [scope for scope in scopes if scope is not None and scope.kind in kinds]

    def lifted(self, watch: timedelta) -> Sequence[LiftedPause]:
        watched_ms = int(watch.total_seconds() * 1_000)
        over = {"over": {"$lte": ["$lifted_at", {"$subtract": [NOW, watched_ms]}]}}
        found = self._read({"lifted_at": {"$type": "date"}}, "lifted", over)
        return [
            LiftedPause(scope=stored.scope(), at=stored.lifted_at, over=stored.over)
            for stored in found
            if stored.lifted_at is not None
        ]

    def forget(self, lifted: LiftedPause) -> bool:
        with translated():
            gone = self._pauses.delete_one({"_id": lifted.scope.key, "lifted_at": lifted.at}, hint=BY_ID)
        return gone.deleted_count == 1

    def holding(self, after: str, limit: int) -> Sequence[str]:
        pipeline: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$gt": after}, "state": State.PAUSED.value}},
            {"$group": {"_id": "$tenant_id"}},
            {"$sort": {"_id": 1}},
            {"$limit": limit},
        ]
        with translated():
            return [one["_id"] for one in self._rows(pipeline)]

    def free(self, tenants: Collection[str], scopes: Collection[Scope] = ()) -> Sequence[tuple[str, str]]:
        """Reads only the effects' index keys and, with `scopes`, only those to be resumed."""
        rules = self._database[RULES]
        queries: list[Mapping[str, Any]] = [{"tenant_id": {"$in": list(tenants)}}]
        with translated():
            if scopes:
                found = [rule for rule in self._unmarked(tenants, scopes) if is_id(rule.get("sub_id"))]
                with_tasks = [tenant for tenant in tenants if may_hold_tasks(scopes, tenant)]
                of_rules = {name: {"$in": sorted({rule[name] for rule in found})} for name in ("tenant_id", "sub_id")}
                of_tasks = {"tenant_id": {"$in": with_tasks}, "sub_id": TASKS}
                queries = [query for query, wanted in ((of_rules, found), (of_tasks, with_tasks)) if wanted]
            group = {"$group": {"_id": {"tenant_id": "$tenant_id", "sub_id": "$sub_id"}}}
            waiting = [
                (one["_id"].get("tenant_id"), one["_id"].get("sub_id"))
                for query in queries
                for one in self._rows([{"$match": {**query, "state": State.PAUSED.value}}, group])
            ]
            if not waiting:
                return []
            # Skip effects with an invalid subscription id.
            keys = {join_key(*one): one for one in waiting if is_id(one[0]) and (is_id(one[1]) or one[1] == TASKS)}
            marked = rules.find({"_id": {"$in": list(keys)}, "$nor": [_UNMARKED]}, {"_id": 1}).hint(BY_ID)
            paused = {rule["_id"] for rule in marked.batch_size(_AT_ONCE)}
        return sorted(one for key, one in keys.items() if key not in paused)

    def _unmarked(self, tenants: Collection[str], scopes: Collection[Scope]) -> Iterator[dict[str, Any]]:
        """Yield the tenants' subscriptions in these scopes that have no pause marker. Takes one read per index."""
        branches: dict[str, list[dict[str, Any]]] = {}
        for scope in scopes:
            query, hint = _rules_of(scope)
            if not scope.tenant_id:
                query["tenant_id"] = {"$in": list(tenants)}
            elif scope.tenant_id not in tenants:
                continue
            branches.setdefault(hint, []).append({**query, **_UNMARKED})
        for hint, concerned in branches.items():
            found = self._database[RULES].find({"$or": concerned}, {"tenant_id": 1, "sub_id": 1}, hint=hint)
            yield from found.batch_size(_AT_ONCE)

    def _rows(self, pipeline: list[dict[str, Any]]) -> Iterable[dict[str, Any]]:
        """Aggregate paused effects."""
        return self._database["trigger_effects"].aggregate(pipeline, hint="paused", batchSize=_AT_ONCE)

    def insert(self, rule: Subscription, document: dict[str, Any]) -> Rejection | None:
        """Insert a subscription with the markers of its active pauses. Return the rejection, if any."""

        def write(transaction: Transaction) -> None:
            if rejections := insert_all(transaction.database[RULES], [document], session_of(transaction)):
                raise _RejectedError(rejections[0])
            with translated():
                for scope in self._standing_over(rule, session_of(transaction)):
                    _mark_while_it_stands(transaction, scope, rule)

        try:
            self._transact(write)
        except _RejectedError as refused:
            return refused.rejection
        return None

    def rewrite(self, write_rule: Callable[[ClientSession | None], Subscription]) -> None:
        """Update a subscription and set the markers of its active pauses in one transaction."""

        def write(transaction: Transaction) -> Subscription:
            with translated():
                rule = write_rule(session_of(transaction))
                for scope in self._standing_over(rule, session_of(transaction)):
                    _mark_while_it_stands(transaction, scope, rule)
            return rule

        self.mark(self._transact(write))

    def mark(self, rule: Subscription) -> None:
        """Set the markers of active pauses, including any created while the subscription was being stored.

        If a different subscription is stored under the id, it gets only the markers that apply to it.
        """
        with translated():
            standing = self._standing_over(rule)
        for scope in standing:
            self._mark_late(scope, rule)

    def _standing_over(self, rule: Subscription, session: ClientSession | None = None) -> list[Scope]:
        scopes = {scope.key: scope for scope in scopes_of_subscription(rule.tenant_id, rule.sub_id, rule.bot_id)}
        query = {"_id": {"$in": list(scopes)}, **_STANDS}
        return [scopes[one["_id"]] for one in self._pauses.find(query, {"_id": 1}, session=session).hint(BY_ID)]

    def _mark_late(self, scope: Scope, rule: Subscription | None = None) -> bool:
        """Mark one or all of the subscriptions in a scope if its pause is still active."""

        def write(transaction: Transaction) -> bool:
            with translated():
                return _mark_while_it_stands(transaction, scope, rule)

        return self._transact(write)

    def _read(self, query: dict[str, Any], index: str, fields: dict[str, Any] | None = None) -> list[PauseDocument]:
        wanted = {**dict.fromkeys(PauseDocument.model_fields, 1), **fields} if fields else None
        with translated():
            documents = list(self._pauses.find(query, wanted).hint(index).batch_size(_AT_ONCE))
        return list(_decoded(documents))

    def _changed(self, write: Callable[[Transaction], None]) -> bool:
        """Run a transaction, aborting if it changes nothing. Return whether this or an earlier attempt made a change.

        The markers must be written first. A tenant's markers share documents with its slots, and a slot update between
        the snapshot and the write aborts the transaction, so a busy tenant could otherwise never be paused.
        """
        try:
            self._transact(write)
        except _AsItWasError as found:
            return found.done
        return True

    def _transact(self, write: Callable[[Transaction], _T]) -> _T:
        return transacted(self._transactions, self._clock, self._entropy, self._limits, write)


class _AsItWasError(Exception):
    """Aborts a transaction with nothing to change. `done` is true if an earlier attempt made the change."""

    def __init__(self, *, done: bool) -> None:
        super().__init__(done)
        self.done = done


class _RejectedError(Exception):
    """Aborts the transaction because the server rejected a subscription."""

    def __init__(self, rejection: Rejection) -> None:
        super().__init__(rejection)
        self.rejection = rejection


def done_before(transaction: Transaction, scope: Scope, code: str, said: OperatorRequest) -> bool:
    """Return whether an earlier attempt of this operation already committed."""
    return bool(audited(transaction, scope.auditor, [scope.audit_key(code, said.operation)]))


def write_pause(transaction: Transaction, scope: Scope, said: OperatorRequest) -> None:
    """Write a pause and its audit record."""
    texts = {"_id": scope.key, "kind": scope.kind.value, "tenant_id": scope.tenant_id, "name": scope.name}
    texts |= {"by": said.by, "why": said.why, "operation": said.operation}
    stored = transaction.database[PAUSES].find_one_and_update(
        {"_id": scope.key},
        [{"$replaceWith": {**{name: {"$literal": text} for name, text in texts.items()}, "at": NOW}}],
        upsert=True,
        return_document=ReturnDocument.AFTER,
        hint=BY_ID,
        session=session_of(transaction),
    )
    if stored is None:
        raise InvariantError(f"the pause {scope.key} was not stored")
    _audit(transaction, scope, AUDIT_PAUSED, stored["at"], said)


def write_resumption(transaction: Transaction, scope: Scope, said: OperatorRequest, at: datetime) -> None:
    """Mark a pause as lifted and write the audit record."""
    pauses, session = transaction.database[PAUSES], session_of(transaction)
    if scope.kind in {PauseKind.SUBSCRIPTION, PauseKind.BOT}:
        pauses.update_one({"_id": scope.key}, [{"$set": {"lifted_at": NOW}}], hint=BY_ID, session=session)
    else:
        pauses.delete_one({"_id": scope.key}, hint=BY_ID, session=session)
    _audit(transaction, scope, AUDIT_RESUMED, at, said)


def _standing(transaction: Transaction, scope: Scope) -> dict[str, Any] | None:
    """Return the pause document with the server time, or None if the pause is not active."""
    query, wanted = {"_id": scope.key, **_STANDS}, {"operation": 1, "now": NOW}
    session = session_of(transaction)
    found: dict[str, Any] | None = transaction.database[PAUSES].find_one(query, wanted, session=session, hint=BY_ID)
    return found


def _audit(transaction: Transaction, scope: Scope, code: str, at: datetime, said: OperatorRequest) -> None:
    write_audit(
        transaction,
        scope.auditor,
        key=scope.audit_key(code, said.operation),
        code=code,
        subject=scope.subject,
        at=at,
        by=said.by,
        why=said.why,
        detail=scope.detail(said.operation),
    )


def _mark(transaction: Transaction, scope: Scope, rule: Subscription | None = None) -> bool:
    """Set a pause's markers. Return False if there is nothing to mark.

    Existing markers are overwritten so that a concurrent pause and resume conflict.
    """
    session = session_of(transaction)
    if scope.kind is PauseKind.TENANT:
        change = {"tenant_id": {"$literal": scope.tenant_id}, mark_of(scope): NOW}
        for name in _OF_TENANT:
            transaction.database[name].update_one(
                {"_id": scope.tenant_id}, [{"$set": change}], upsert=True, hint=BY_ID, session=session
            )
        return True
    query, hint = _rules_of(scope)
    if rule is not None:
        query, hint = {**query, "tenant_id": rule.tenant_id, "sub_id": rule.sub_id}, "by_sub_id"
    change = {mark_of(scope): NOW}
    marked = transaction.database[RULES].update_many(query, [{"$set": change}], hint=hint, session=session)
    return bool(marked.matched_count)


def _mark_while_it_stands(transaction: Transaction, scope: Scope, rule: Subscription | None) -> bool:
    pauses, session = transaction.database[PAUSES], session_of(transaction)
    query = {"_id": scope.key, **_STANDS}
    touched = pauses.update_one(query, [{"$set": {"marked_at": NOW}}], hint=BY_ID, session=session)
    return touched.matched_count == 1 and _mark(transaction, scope, rule)


def _lift(transaction: Transaction, scope: Scope) -> None:
    session, change = session_of(transaction), [{"$unset": mark_of(scope)}]
    if scope.kind is PauseKind.TENANT:
        for name in _OF_TENANT:
            transaction.database[name].update_one({"_id": scope.tenant_id}, change, hint=BY_ID, session=session)
        return
    query, hint = _rules_of(scope)
    transaction.database[RULES].update_many(query, change, hint=hint, session=session)


def _rules_of(scope: Scope) -> tuple[dict[str, Any], str]:
    """Return the filter and index for the subscriptions in a scope."""
    if scope.kind is PauseKind.SUBSCRIPTION:
        return {"tenant_id": scope.tenant_id, "sub_id": scope.name}, "by_sub_id"
    return {"bot_id": scope.name, "tenant_id": scope.tenant_id or {"$gt": ""}}, "by_bot"


def _scope_of(key: str) -> Scope | None:
    """Parse a pause key. Return None if its format is unknown."""
    try:
        kind, tenant_id, name = split_key(key)
        return Scope(PauseKind(kind), tenant_id, name)
    except (ValueError, InvalidInputError):
        return None


def _decoded(documents: Iterable[dict[str, Any]]) -> Iterable[PauseDocument]:
    for document in documents:
        try:
            stored = PauseDocument.model_validate(document)
            stored.scope()
        except (ValueError, InvalidInputError):
            continue
        yield stored
