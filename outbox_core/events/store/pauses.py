"""Set and lift pauses, with their audit records and their markers on cursors, slots and subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from pymongo import ReturnDocument

from outbox_core.common.ids import ALL_TENANTS, TASKS, is_id, join_key
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import session_of, transacted
from outbox_core.engine.pauses.scopes import (
    AUDIT_PAUSED,
    AUDIT_RESUMED,
    MARKS,
    SUBSCRIPTION_MARKS,
    TASK_KINDS,
    LiftedPause,
    PauseKind,
    Scope,
    mark_of,
    may_hold_tasks,
    scopes_of_subscription,
)
from outbox_core.engine.pauses.store.pauses_mongo import (
    ACTIVE,
    IS_OVER,
    PAUSES,
    SUBSCRIPTION_KINDS,
    MongoPauseReads,
    PauseDocument,
    lifted_pauses,
)
from outbox_core.engine.store.audit import audited, write_audit
from outbox_core.engine.store.transitions_codec import NOW, before_now
from outbox_core.errors import InvariantError, SubscriptionNotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime, timedelta

    from pymongo.client_session import ClientSession

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.mongo.inserts import Rejection
    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Subscription

_T = TypeVar("_T")

_SUBSCRIPTIONS = "trigger_subscriptions"
_BATCH = 1_000
_UNMARKED = dict.fromkeys(SUBSCRIPTION_MARKS)


class MongoPauses(MongoPauseReads):
    """One consistency boundary: a pause, its marks and its audit record are written in one transaction.

    Marks are stored on documents that workers already read, so checking them costs no query. A tenant's are on its
    cursor; a subscription's or bot's are on the subscriptions.
    `ConsumerStore.set_paused` pauses consumers. Every call may raise TransientError and is safe to retry.

    A subscription is stored with the markers of its active pauses. If it is created while its bot is being paused,
    neither transaction sees the other. Both therefore check again after committing, and the later one sets the marker.
    That transaction also writes the pause document, so it conflicts with a concurrent resume and one of the two
    retries.
    """

    def __init__(self, store: Store) -> None:
        super().__init__(store.database)
        self._subscriptions = self._database[_SUBSCRIPTIONS]
        self._limits = store.limits
        self._clock = store.clock
        self._entropy = store.entropy
        self._transactions = store.transactions

    def pause(self, scope: Scope, request: OperatorRequest, duration: timedelta | None = None) -> bool:
        """Pause the scope, or return False if it is paused and neither pause has a duration. Audited.

        Running work finishes normally. A subscription created later with a paused bot or id is paused too. Raises
        SubscriptionNotFoundError; unknown tenants and bots can be paused.
        """

        def write(transaction: Transaction) -> None:
            with translated():
                marked = _mark(transaction, scope)
                active = _find_active(transaction, scope)
                if active is not None and duration is None and not _is_replaced(active, request):
                    raise _NoChangeError(done=active.get("operation") == request.operation)
                if _was_audited(transaction, scope, AUDIT_PAUSED, request):
                    raise _NoChangeError(done=True)
                if not marked and scope.kind is PauseKind.SUBSCRIPTION and not _is_for_all_tenants(transaction, scope):
                    raise SubscriptionNotFoundError(f"tenant {scope.tenant_id} has no subscription {scope.name!r}")
                write_pause(transaction, scope, request, duration)

        paused = self._changed(write)
        if paused and scope.kind is PauseKind.BOT:
            self._mark_late(scope)
        return paused

    def resume(self, scope: Scope, request: OperatorRequest, *, if_over: bool = False) -> bool:
        """Lift the pause, or return False if there was none for this operation to lift. Audited.

        With `if_over`, only a pause whose duration has passed is lifted.

        `MongoEffectStore.resume` resumes the effects. A subscription or bot pause leaves a record, so that a sweep can
        find effects that were paused late.
        """

        def write(transaction: Transaction) -> None:
            with translated():
                _unmark(transaction, scope)
                active = _find_active(transaction, scope)
                if active is not None and if_over and not active["over"]:
                    active = None
                if active is None or _was_audited(transaction, scope, AUDIT_RESUMED, request):
                    raise _NoChangeError(done=_was_audited(transaction, scope, AUDIT_RESUMED, request))
                write_resumption(transaction, scope, request, active["now"])

        return self._changed(write)

    def complete(self) -> int:
        """Add missing marks to paused subscriptions. Return how many pauses lacked any.

        A crash before the check that follows a commit can leave marks missing. Costs one read per paused subscription
        or bot.
        """
        completed = 0
        for scope in self._active_scopes():
            if scope.kind not in SUBSCRIPTION_KINDS:
                continue
            query, hint = _subscriptions_in(scope)
            with translated():
                unmarked = self._subscriptions.find_one({**query, mark_of(scope): None}, {"_id": 1}, hint=hint)
            if unmarked is not None and self._mark_late(scope):
                completed += 1
        return completed

    def lifted(self, watch: timedelta) -> Sequence[LiftedPause]:
        """Return the records of lifted pauses in one read. Those lifted at least `watch` ago are `over`."""
        wanted = {**dict.fromkeys(PauseDocument.model_fields, 1), "over": {"$lte": ["$lifted_at", before_now(watch)]}}
        with translated():
            found = list(self._pauses.find({"lifted_at": {"$type": "date"}}, wanted).hint("lifted").batch_size(_BATCH))
        return lifted_pauses(found)

    def forget(self, lifted: LiftedPause) -> bool:
        """Delete a lifted pause's record. Return False if it is missing or the pause is active again."""
        with translated():
            gone = self._pauses.delete_one({"_id": lifted.scope.key, "lifted_at": lifted.at}, hint=BY_ID)
        return gone.deleted_count == 1

    def holding(self, after: str, limit: int) -> Sequence[str]:
        """Return up to `limit` tenants with paused effects, ascending after `after`, reading one index key each."""
        pipeline: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$gt": after}, "state": State.PAUSED.value}},
            {"$group": {"_id": "$tenant_id"}},
            {"$sort": {"_id": 1}},
            {"$limit": limit},
        ]
        with translated():
            return [one["_id"] for one in self._paused_effects(pipeline)]

    def free(self, tenants: Collection[str], scopes: Collection[Scope] = ()) -> Sequence[tuple[str, str]]:
        """Return (tenant, subscription id) pairs that have paused effects but are not paused themselves.

        With `scopes`, returns only subscriptions in those scopes. Without, also returns removed subscriptions,
        regardless of active pauses. Uses at most four reads for any number of tenants.

        Reads only the effects' index keys and, with `scopes`, only those to be resumed.
        """
        group = {"$group": {"_id": {"tenant_id": "$tenant_id", "sub_id": "$sub_id"}}}
        with translated():
            waiting = [
                (found["_id"].get("tenant_id"), found["_id"].get("sub_id"))
                for query in self._effect_filters(tenants, scopes)
                for found in self._paused_effects([{"$match": {**query, "state": State.PAUSED.value}}, group])
            ]
            if not waiting:
                return []
            keys = {
                join_key(tenant_id, sub_id): (tenant_id, sub_id)
                for tenant_id, sub_id in waiting
                if is_id(tenant_id) and (is_id(sub_id) or sub_id == TASKS)
            }
            marked = self._subscriptions.find({"_id": {"$in": list(keys)}, "$nor": [_UNMARKED]}, {"_id": 1}).hint(BY_ID)
            paused = {document["_id"] for document in marked.batch_size(_BATCH)}
        return sorted(ids for key, ids in keys.items() if key not in paused)

    def _effect_filters(self, tenants: Collection[str], scopes: Collection[Scope]) -> list[dict[str, Any]]:
        """Return filters for the tenants' effects: all of them, or those that lifting `scopes` may have freed."""
        if not scopes:
            return [{"tenant_id": {"$in": list(tenants)}}]
        filters: list[dict[str, Any]] = []
        unmarked = [document for document in self._unmarked(tenants, scopes) if is_id(document.get("sub_id"))]
        if unmarked:
            owners = {one["tenant_id"] for one in unmarked}
            tenant_ids = sorted(tenants if ALL_TENANTS in owners else owners)
            sub_ids = sorted({one["sub_id"] for one in unmarked})
            filters.append({"tenant_id": {"$in": tenant_ids}, "sub_id": {"$in": sub_ids}})
        with_tasks = [tenant for tenant in tenants if may_hold_tasks(scopes, tenant)]
        if with_tasks:
            filters.append({"tenant_id": {"$in": with_tasks}, "sub_id": TASKS})
        return filters

    def _unmarked(self, tenants: Collection[str], scopes: Collection[Scope]) -> Iterator[dict[str, Any]]:
        """Yield the tenants' subscriptions in these scopes that have no pause marker. Takes one read per index."""
        branches: dict[str, list[dict[str, Any]]] = {}
        for scope in scopes:
            if scope.kind not in SUBSCRIPTION_KINDS:
                continue
            query, hint = _subscriptions_in(scope)
            if not scope.tenant_id:
                query["tenant_id"] = {"$in": [*tenants, ALL_TENANTS]}
            elif scope.tenant_id in tenants:
                query["tenant_id"] = {"$in": [scope.tenant_id, ALL_TENANTS]}
            elif scope.tenant_id != ALL_TENANTS:
                continue
            branches.setdefault(hint, []).append({**query, **_UNMARKED})
        for hint, concerned in branches.items():
            found = self._subscriptions.find({"$or": concerned}, {"tenant_id": 1, "sub_id": 1}, hint=hint)
            yield from found.batch_size(_BATCH)

    def _paused_effects(self, pipeline: list[dict[str, Any]]) -> Iterable[dict[str, Any]]:
        return self._database["trigger_effects"].aggregate(pipeline, hint="paused", batchSize=_BATCH)

    def insert(self, subscription: Subscription, document: dict[str, Any]) -> Rejection | None:
        """Insert a subscription with the markers of its active pauses. Return the rejection, if any."""

        def write(transaction: Transaction) -> None:
            if rejections := insert_all(transaction.database[_SUBSCRIPTIONS], [document], session_of(transaction)):
                raise _RejectedError(rejections[0])
            with translated():
                for scope in self._active_for(subscription, session_of(transaction)):
                    _mark_if_active(transaction, scope, subscription)

        try:
            self._transact(write)
        except _RejectedError as refused:
            return refused.rejection
        return None

    def rewrite(self, write_subscription: Callable[[ClientSession | None], Subscription]) -> None:
        """Update a subscription and set the markers of its active pauses in one transaction."""

        def write(transaction: Transaction) -> Subscription:
            with translated():
                subscription = write_subscription(session_of(transaction))
                for scope in self._active_for(subscription, session_of(transaction)):
                    _mark_if_active(transaction, scope, subscription)
            return subscription

        self.mark(self._transact(write))

    def mark(self, subscription: Subscription) -> None:
        """Set the markers of active pauses, including any created while the subscription was being stored.

        If a different subscription is stored under the id, it gets only the markers that apply to it.
        """
        with translated():
            active = self._active_for(subscription)
        for scope in active:
            self._mark_late(scope, subscription)

    def _active_for(self, subscription: Subscription, session: ClientSession | None = None) -> list[Scope]:
        scopes = {
            scope.key: scope
            for scope in scopes_of_subscription(subscription.tenant_id, subscription.sub_id, subscription.bot_id)
        }
        query = {"_id": {"$in": list(scopes)}, **ACTIVE}
        return [scopes[one["_id"]] for one in self._pauses.find(query, {"_id": 1}, session=session).hint(BY_ID)]

    def _mark_late(self, scope: Scope, subscription: Subscription | None = None) -> bool:
        """Mark one or all of the subscriptions in a scope if its pause is still active."""

        def write(transaction: Transaction) -> bool:
            with translated():
                return _mark_if_active(transaction, scope, subscription)

        return self._transact(write)

    def _changed(self, write: Callable[[Transaction], None]) -> bool:
        """Run a transaction, aborting if it changes nothing. Return whether this or an earlier attempt made a change.

        The markers must be written first. A tenant's markers share documents with its slots, and a slot update between
        the snapshot and the write aborts the transaction, so a busy tenant could otherwise never be paused.
        """
        try:
            self._transact(write)
        except _NoChangeError as found:
            return found.done
        return True

    def _transact(self, write: Callable[[Transaction], _T]) -> _T:
        return transacted(self._transactions, self._clock, self._entropy, self._limits, write)


class _NoChangeError(Exception):
    """Aborts a transaction with nothing to change. `done` is true if an earlier attempt made the change."""

    def __init__(self, *, done: bool) -> None:
        super().__init__(done)
        self.done = done


class _RejectedError(Exception):
    """Aborts the transaction because the server rejected a subscription."""

    def __init__(self, rejection: Rejection) -> None:
        super().__init__(rejection)
        self.rejection = rejection


def _is_for_all_tenants(transaction: Transaction, scope: Scope) -> bool:
    query = {"tenant_id": ALL_TENANTS, "sub_id": scope.name}
    return transaction.database[_SUBSCRIPTIONS].find_one(query, {"_id": 1}, session=session_of(transaction)) is not None


def _was_audited(transaction: Transaction, scope: Scope, code: str, request: OperatorRequest) -> bool:
    """Return whether an earlier attempt of this operation already committed."""
    return bool(audited(transaction, scope.auditor, [scope.audit_key(code, request.operation)]))


def write_pause(
    transaction: Transaction, scope: Scope, request: OperatorRequest, duration: timedelta | None = None
) -> None:
    """Write a pause and its audit record."""
    document = {
        "_id": scope.key,
        "kind": scope.kind.value,
        "tenant_id": scope.tenant_id,
        "name": scope.name,
        "by": request.by,
        "why": request.why,
        "automatic": request.is_automatic,
        "operation": request.operation,
    }
    fields: dict[str, Any] = {name: {"$literal": value} for name, value in document.items()}
    if duration is not None:
        fields["until"] = {"$add": [NOW, round(1_000 * duration.total_seconds())]}
    stored = transaction.database[PAUSES].find_one_and_update(
        {"_id": scope.key},
        [{"$replaceWith": {**fields, "at": NOW}}],
        upsert=True,
        return_document=ReturnDocument.AFTER,
        hint=BY_ID,
        session=session_of(transaction),
    )
    if stored is None:
        raise InvariantError(f"the pause {scope.key} was not stored")
    _audit(transaction, scope, AUDIT_PAUSED, stored["at"], request)


def write_resumption(transaction: Transaction, scope: Scope, request: OperatorRequest, at: datetime) -> None:
    """Mark a pause as lifted and write the audit record."""
    pauses = transaction.database[PAUSES]
    session = session_of(transaction)
    if scope.kind in {*SUBSCRIPTION_KINDS, *TASK_KINDS}:
        pauses.update_one({"_id": scope.key}, [{"$set": {"lifted_at": NOW}}], hint=BY_ID, session=session)
    else:
        pauses.delete_one({"_id": scope.key}, hint=BY_ID, session=session)
    _audit(transaction, scope, AUDIT_RESUMED, at, request)


def _find_active(transaction: Transaction, scope: Scope) -> dict[str, Any] | None:
    """Return the pause document with the server time, or None if the pause is not active."""
    query = {"_id": scope.key, **ACTIVE}
    wanted = {"operation": 1, "until": 1, "automatic": 1, "now": NOW, "over": IS_OVER}
    session = session_of(transaction)
    found: dict[str, Any] | None = transaction.database[PAUSES].find_one(query, wanted, session=session, hint=BY_ID)
    return found


def _is_replaced(active: Mapping[str, Any], request: OperatorRequest) -> bool:
    """Return whether a pause without an end replaces the active one, which could otherwise end without an operator."""
    return "until" in active or (active.get("automatic") is True and not request.is_automatic)


def _audit(transaction: Transaction, scope: Scope, code: str, at: datetime, request: OperatorRequest) -> None:
    write_audit(
        transaction,
        scope.auditor,
        key=scope.audit_key(code, request.operation),
        code=code,
        subject=scope.subject,
        at=at,
        by=request.by,
        why=request.why,
        detail=scope.detail(request.operation),
    )


def _mark(transaction: Transaction, scope: Scope, subscription: Subscription | None = None) -> bool:
    """Set a pause's markers. Return False if there is nothing to mark.

    Existing markers are overwritten so that a concurrent pause and resume conflict.
    """
    if scope.kind not in MARKS:
        return False
    session = session_of(transaction)
    if scope.kind is PauseKind.TENANT:
        change = {"tenant_id": {"$literal": scope.tenant_id}, mark_of(scope): NOW}
        transaction.database["trigger_cursors"].update_one(
            {"_id": scope.tenant_id}, [{"$set": change}], upsert=True, hint=BY_ID, session=session
        )
        return True
    query, hint = _subscriptions_in(scope)
    if subscription is not None:
        query |= {"tenant_id": subscription.tenant_id, "sub_id": subscription.sub_id}
        hint = "by_sub_id"
    change = {mark_of(scope): NOW}
    marked = transaction.database[_SUBSCRIPTIONS].update_many(query, [{"$set": change}], hint=hint, session=session)
    return bool(marked.matched_count)


def _mark_if_active(transaction: Transaction, scope: Scope, subscription: Subscription | None) -> bool:
    pauses = transaction.database[PAUSES]
    session = session_of(transaction)
    query = {"_id": scope.key, **ACTIVE}
    touched = pauses.update_one(query, [{"$set": {"marked_at": NOW}}], hint=BY_ID, session=session)
    return touched.matched_count == 1 and _mark(transaction, scope, subscription)


def _unmark(transaction: Transaction, scope: Scope) -> None:
    if scope.kind not in MARKS:
        return
    session = session_of(transaction)
    change = [{"$unset": mark_of(scope)}]
    if scope.kind is PauseKind.TENANT:
        transaction.database["trigger_cursors"].update_one(
            {"_id": scope.tenant_id}, change, hint=BY_ID, session=session
        )
    else:
        query, hint = _subscriptions_in(scope)
        transaction.database[_SUBSCRIPTIONS].update_many(query, change, hint=hint, session=session)


def _subscriptions_in(scope: Scope) -> tuple[dict[str, Any], str]:
    """Return the filter and index for the subscriptions in a scope."""
    if scope.kind is PauseKind.SUBSCRIPTION:
        return {"tenant_id": scope.tenant_id, "sub_id": scope.name}, "by_sub_id"
    return {"bot_id": scope.name, "tenant_id": scope.tenant_id or {"$gt": ""}}, "by_bot"
