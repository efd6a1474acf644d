"""Registering, leasing and advancing a tenant's consumers, and settling their dead letters."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id, join_key, require_id
from outbox_core.engine.model.operator_request import MAX_WHY_CHARS
from outbox_core.engine.mongo.decoding import why_invalid
from outbox_core.engine.mongo.documents import decode, raw, readable
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.pauses.scopes import AUDIT_PAUSED, AUDIT_RESUMED
from outbox_core.engine.pauses.store.pauses_mongo import CURSORS, PAUSES
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import ContentionError, DefinitiveError, InvariantError, LeaseLostError, LetterNotFoundError
from outbox_core.events.store.pauses import write_pause, write_resumption
from outbox_core.observers import states
from outbox_core.observers.consumers import (
    Lease,
    LetterState,
    lag,
    own_names,
    require_active,
    require_registered,
    resume_after,
)
from outbox_core.observers.events import LifecycleEvent
from outbox_core.observers.states import MAX_FAILURE_CLASS_CHARS
from outbox_core.observers.store.codec import LETTERS, damaged_letter, event_document, letter_detail, letter_of
from outbox_core.observers.store.commands import ConsumerCommands, keys_under
from outbox_core.observers.store.documents import decode_consumer, lease_expired, written_at
from outbox_core.observers.store.updates import (
    DUE_NOW,
    OPEN_STATES,
    edge_filter,
    edge_update,
    from_now,
    literal,
    plus_one,
    setting,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import timedelta

    from bson.raw_bson import RawBSONDocument

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.observers.consumers import Consumer, DeliveryLetter, Start
    from outbox_core.observers.events import StreamEntry
    from outbox_core.observers.states import DeliveryEdge
    from outbox_core.observers.store.updates import Filter, Pipeline


_UNRESOLVED = {"state": {"$in": [LetterState.UNRESOLVED.value]}}
_REPLAYING = {"state": {"$in": [LetterState.REPLAYING.value]}}


class _AlreadyCommittedError(Exception):
    """Aborts a transaction because an earlier attempt of the same call has committed."""


class MongoConsumers(ConsumerCommands):
    """Implements `ConsumerStore` over lifecycle_consumer_cursors and lifecycle_dead_letters."""

    # Registration and operator actions.

    def register(self, consumer_id: str, start: Start, by: str) -> Consumer:
        require_id(consumer_id, "consumer id")

        def write(transaction: Transaction) -> Consumer:
            before = self._find(consumer_id, transaction)
            if before is not None and before.retired_at is None:
                return before
            update = edge_update(
                states.REGISTER,
                tenant_id=literal(self._tenant_id),
                consumer_id=literal(consumer_id),
                last_acked_sequence=None,
                start=start.value,
                registered_at=NOW,
                retired_at=None,
                paused_at=None,
                must_reconcile=before is not None,
                stopped_for="",
                fence={"$ifNull": ["$fence", 0]},
                heartbeat_at=None,
                **DUE_NOW,
            )
            found = self._modify(self._filter(consumer_id, {}), update, transaction, upsert=True)
            if found is None:
                raise InvariantError(f"the registration of {consumer_id} was not stored")
            at = written_at(found)
            self._audit(transaction, states.REGISTER.audit, consumer_id, at, {"start": start.value}, by=by)
            return decode_consumer(found)

        return self._transact(write)

    def require_reconcile(self, consumer_id: str, by: str, why: str) -> None:
        """Revokes the lease, so a reconciliation already in progress cannot satisfy this request."""
        edge = states.ASK_RECONCILE

        def write(transaction: Transaction) -> None:
            require_active(self._find(consumer_id, transaction), self._tenant_id, consumer_id)
            at = self._take_as_operator(transaction, edge, consumer_id, must_reconcile=True, stopped_for="", **DUE_NOW)
            self._audit(transaction, edge.audit, consumer_id, at, {}, by=by, why=why)

        self._transact(write)

    def skip(self, consumer_id: str, by: str, why: str) -> int:
        def write(transaction: Transaction) -> int:
            require_active(self._find(consumer_id, transaction), self._tenant_id, consumer_id)
            head = self._head(transaction)
            at = self._take_as_operator(
                transaction, states.SKIP, consumer_id, cursor=head, must_reconcile=False, stopped_for="", **DUE_NOW
            )
            self._audit(transaction, states.SKIP.audit, consumer_id, at, {"head": head}, by=by, why=why)
            return head

        return self._transact(write)

    def retire(self, consumer_id: str, by: str, why: str) -> bool:
        def write(transaction: Transaction) -> bool:
            before = require_registered(self._find(consumer_id, transaction), self._tenant_id, consumer_id)
            if before.retired_at is not None:
                return False
            at = self._take_as_operator(transaction, states.RETIRE, consumer_id, retired_at=NOW)
            resolved = {
                "state": LetterState.RESOLVED.value,
                "settled_at": at,
                "settled_by": by[:MAX_WHY_CHARS],
                "settled_why": "its consumer was retired",
            }
            own = {"tenant_id": self._tenant_id, "consumer_id": consumer_id}
            unsettled = {**own, "state": {"$in": OPEN_STATES}, "_id": keys_under(self._key(consumer_id))}
            session = session_of(transaction)
            with translated():
                transaction.database[LETTERS].update_many(unsettled, {"$set": resolved}, session=session)
                # A consumer that is registered again starts unpaused.
                transaction.database[PAUSES].delete_one(
                    {"_id": self._scope(consumer_id).key}, hint=BY_ID, session=session
                )
            detail = {"cursor": str(before.cursor)}
            self._audit(transaction, states.RETIRE.audit, consumer_id, at, detail, by=by, why=why)
            return True

        return self._transact(write)

    def set_paused(self, consumer_ids: Iterable[str] | None, request: OperatorRequest, *, paused: bool) -> list[str]:
        """All consumers are updated in one transaction."""
        wanted = None if consumer_ids is None else list(consumer_ids)
        code = AUDIT_PAUSED if paused else AUDIT_RESUMED
        query: Filter = {"tenant_id": self._tenant_id}
        if wanted is not None:
            query["consumer_id"] = {"$in": wanted}
        query |= {"retired_at": None, "paused_at": None if paused else {"$ne": None}}
        update = setting(paused_at=NOW if paused else None, **DUE_NOW)

        def write(transaction: Transaction) -> set[str]:
            # Include changes from an earlier attempt of this operation whose response was lost.
            changed = {
                consumer_id
                for consumer_id in filter(is_id, wanted or ())
                if self._was_audited(transaction, self._scope(consumer_id).audit_key(code, request.operation))
            }
            cursors = transaction.database[CURSORS]
            session = session_of(transaction)
            with translated():
                for document in list(cursors.find(query, {"consumer_id": 1, "now": NOW}, session=session)):
                    if document["consumer_id"] in changed:
                        continue
                    changed.add(document["consumer_id"])
                    scope = self._scope(document["consumer_id"])
                    cursors.update_one({"_id": document["_id"]}, update, hint=BY_ID, session=session)
                    if paused:
                        write_pause(transaction, scope, request)
                    else:
                        write_resumption(transaction, scope, request, document["now"])
            return changed

        return sorted(self._transact(write))

    # Progress. Consumers are read before the head, so that an advancing cursor never appears beyond it.

    def lags(self) -> Mapping[str, int]:
        cursors = self._active_cursors()
        head = self._head()
        return {consumer_id: lag(cursor, head) for consumer_id, cursor in cursors.items()}

    def oldest_unacknowledged(self) -> Mapping[str, datetime]:
        """If the event after a cursor was pruned, uses the oldest remaining event."""
        cursors = self._active_cursors()
        head = self._head()
        lagging = {consumer_id: cursor for consumer_id, cursor in cursors.items() if cursor < head}
        if not lagging:
            return {}
        times = self._event_times(sorted({cursor + 1 for cursor in lagging.values()}))
        oldest: dict[str, datetime] = {}
        for consumer_id, cursor in lagging.items():
            later = [sequence for sequence in times if sequence > cursor]
            occurred_at = times[min(later)] if later else None
            if isinstance(occurred_at, datetime):
                oldest[consumer_id] = occurred_at
        return oldest

    def _active_cursors(self) -> dict[str, int]:
        return {one.consumer_id: resume_after(one.cursor) for one in self.all() if one.retired_at is None}

    # Writes under a lease.

    def lease(self, consumer_id: str, owner: str, duration: timedelta) -> Lease | None:
        if not owner:
            raise InvariantError("a lease requires an owner; an empty owner marks it as released")
        query = {**edge_filter(states.LEASE), "paused_at": None}
        update = edge_update(states.LEASE, lease_owner=literal(owner), lease_until=from_now(duration), heartbeat_at=NOW)
        longest = max(duration, self._limits.longest_consumer_lease) + self._limits.op_timeout
        free = {"$or": [{"$in": ["$lease_owner", {"$literal": own_names(owner)}]}, lease_expired(longest)]}
        found = self._modify({**self._filter(consumer_id, query), "$expr": free}, update)
        if found is None:
            return None
        consumer = decode_consumer(found)
        if consumer.lease_owner != owner:
            # A malformed registration needs an operator. No write could succeed under its lease.
            return None
        return Lease(consumer=consumer, fence=consumer.fence, taken_at=written_at(found))

    def renew(self, lease: Lease, duration: timedelta) -> bool:
        until = {"$max": ["$lease_until", from_now(duration)]}
        return self._take(states.RENEW, lease, lease_until=until, heartbeat_at=NOW)

    def begin(self, lease: Lease) -> bool:
        return self._take(states.BEGIN, lease, cursor=0, done=lambda consumer: consumer.cursor == 0)

    def acknowledge(self, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()) -> bool:
        """Uses a transaction only if an audit record is needed."""

        def done(consumer: Consumer) -> bool:
            return consumer.cursor == sequence

        def write(transaction: Transaction) -> None:
            self.acknowledge_in(transaction, lease, read=read, sequence=sequence, superseded=superseded)

        if not superseded:
            return self._take(states.ACK, lease, read=read, cursor=sequence, done=done)
        return self._under_lease(write) or self._was_done(states.SUPERSEDE, lease, done)

    def acknowledge_in(
        self, transaction: Transaction, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()
    ) -> None:
        edge = states.SUPERSEDE if superseded else states.ACK
        at = self._take_in(transaction, edge, lease, read=read, cursor=sequence)
        if superseded:
            detail: dict[str, str | int] = {"event_ids": ",".join(superseded), "count": len(superseded)}
            self._audit(transaction, edge.audit, lease.consumer_id, at, detail)

    def fail(self, lease: Lease, *, event_id: str, attempts: int, delay: timedelta, failure_class: str) -> bool:
        """Idempotent: the attempt count is set, not incremented."""
        failing = {
            "event_id": literal(event_id),
            "attempts": attempts,
            "next_attempt_at": from_now(delay),
            "failure_class": literal(failure_class[:MAX_FAILURE_CLASS_CHARS]),
        }
        return self._take(states.FAIL, lease, failing=failing)

    def reconciled(self, lease: Lease, *, head: int, why: str) -> bool:
        """Idempotent: a retry finds the audit record for this lease and head."""
        edge = states.RECONCILE
        # Include the time, because fences restart if a registration is lost and recreated.
        key = f"{edge.name}|{lease.consumer_id}|{lease.fence}|{lease.taken_at:%Y%m%dT%H%M%S%f}|{head}"

        def write(transaction: Transaction) -> None:
            at = self._take_in(
                transaction, edge, lease, cursor=head, must_reconcile=False, stopped_for="", idle_polls=0
            )
            if not self._audit(transaction, edge.audit, lease.consumer_id, at, {"head": head}, why=why, key=key):
                raise _AlreadyCommittedError

        try:
            return self._under_lease(write)
        except _AlreadyCommittedError:
            return True

    def stop(self, lease: Lease, why: str) -> bool:
        return self._take(states.STOP, lease, stopped_for=literal(why[:MAX_WHY_CHARS]))

    def release(self, lease: Lease, *, idle: bool, delay: timedelta) -> bool:
        polls = plus_one("idle_polls") if idle else 0
        return self._take(states.RELEASE, lease, idle_polls=polls, next_poll_at=from_now(delay), done=lambda _: True)

    # Dead letters.

    def dead_letter(
        self,
        lease: Lease,
        entry: StreamEntry,
        *,
        read: int | None,
        attempts: int,
        failure_class: str,
        traceback: str = "",
    ) -> bool:
        """Reopens an existing dead letter for the event, left from before the consumer started over."""
        edge = states.DEAD_LETTER
        document = {
            "tenant_id": self._tenant_id,
            "consumer_id": lease.consumer_id,
            "event_id": entry.event_id,
            "sequence": entry.sequence,
            "event": event_document(entry) if isinstance(entry, LifecycleEvent) else None,
            "attempts": attempts,
            "failure_class": failure_class[:MAX_FAILURE_CLASS_CHARS],
            "traceback": traceback,
            "state": LetterState.UNRESOLVED.value,
            "replays": 0,
            "settled_at": None,
            "settled_by": "",
            "settled_why": "",
        }
        detail: dict[str, str | int] = {"event_id": entry.event_id, "attempts": attempts}

        def write(transaction: Transaction) -> None:
            at = self._take_in(transaction, edge, lease, read=read, cursor=entry.sequence)
            with translated():
                transaction.database[LETTERS].update_one(
                    {"_id": self._key(lease.consumer_id, entry.event_id)},
                    {"$set": {**document, "parked_at": at}},
                    upsert=True,
                    session=session_of(transaction),
                )
            self._audit(transaction, edge.audit, lease.consumer_id, at, detail)

        if self._under_lease(write):
            return True
        return self._was_done(edge, lease, lambda consumer: consumer.cursor == entry.sequence)

    def letters(
        self, *, consumer_id: str | None = None, state: LetterState | None = None, after: str = "", limit: int = 100
    ) -> Sequence[DeliveryLetter]:
        """Malformed documents are skipped."""
        keys = keys_under(self._tenant_id if consumer_id is None else self._key(consumer_id))
        keys["$gt"] = max(keys["$gt"], self._key(after))
        query: Filter = {"tenant_id": self._tenant_id, "_id": keys}
        if state is not None:
            query["state"] = state.value
        with translated():
            found = list(raw(self._letters).find(query).sort("_id", 1).limit(limit).batch_size(limit))
        letters = []
        for stored in found:
            with suppress(ValueError):
                letters.append(letter_of(decode(stored)))
        return letters

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        stored = self._require_letter(consumer_id, event_id)
        try:
            return letter_of(decode(stored))
        except ValueError:
            return damaged_letter(self._tenant_id, consumer_id, event_id, readable(stored))

    def ask_replay(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        """Makes the consumer due immediately."""
        edge = states.ASK_REPLAY
        key = join_key(edge.audit, consumer_id, event_id, operation) if operation else ""
        detail = letter_detail(event_id, operation)

        def write(transaction: Transaction) -> bool:
            stored = self._require_letter(consumer_id, event_id, transaction)
            if key and self._was_audited(transaction, key):
                return True
            require_active(self._find(consumer_id, transaction), self._tenant_id, consumer_id)
            try:
                letter = letter_of(decode(stored))
            except ValueError as error:
                raise DefinitiveError(f"the dead letter {event_id!r} is malformed: {why_invalid(error)}") from error
            if letter.state is not LetterState.UNRESOLVED or (upto is not None and letter.parked_at > upto):
                return False
            # Also write the consumer document, so that a concurrent retirement conflicts.
            at = self._update_in(transaction, consumer_id, edge_filter(edge), edge_update(edge, **DUE_NOW))
            if at is None:
                return False
            replaying = setting(state=LetterState.REPLAYING.value, replays=plus_one("replays"))
            self._update_letter(transaction, self._key(consumer_id, event_id), _UNRESOLVED, replaying)
            counted = detail | {"replays": letter.replays + 1}
            if not self._audit(transaction, edge.audit, consumer_id, at, counted, by=by, why=why, key=key):
                raise ContentionError("the replay was requested concurrently")
            return True

        return self._transact(write)

    def resolve(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        query: Filter = {"state": {"$in": OPEN_STATES}}
        if upto is not None:
            query["parked_at"] = {"$not": {"$gt": upto}}
        code = states.AUDIT_RESOLVED
        key = join_key(code, consumer_id, event_id, operation) if operation else ""
        detail = letter_detail(event_id, operation)

        def write(transaction: Transaction) -> bool:
            self._require_letter(consumer_id, event_id, transaction)
            if key and self._was_audited(transaction, key):
                return True
            at = self._update_letter(transaction, self._key(consumer_id, event_id), query, _resolving(NOW, by, why))
            if at is None:
                return False
            if not self._audit(transaction, code, consumer_id, at, detail, by=by, why=why, key=key):
                raise ContentionError("the dead letter was resolved concurrently")
            return True

        return self._transact(write)

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        """A dead letter already resolved by an operator or an earlier attempt is unchanged."""
        return self._under_lease(lambda transaction: self._resolve_replayed(transaction, lease, event_id, why))

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        """If the dead letter is already settled, the observer's writes must not commit."""
        if not self._resolve_replayed(transaction, lease, event_id, why):
            raise LeaseLostError(f"{lease.consumer_id}: dead letter {event_id} is no longer awaiting replay")

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        unresolved = setting(
            state=LetterState.UNRESOLVED.value,
            failure_class=literal(failure_class[:MAX_FAILURE_CLASS_CHARS]),
            traceback=literal(traceback),
            parked_at=NOW,
        )

        def write(transaction: Transaction) -> None:
            self._take_in(transaction, states.RENEW, lease, heartbeat_at=NOW)
            self._update_letter(transaction, self._key(lease.consumer_id, event_id), _REPLAYING, unresolved)

        return self._under_lease(write)

    def _resolve_replayed(self, transaction: Transaction, lease: Lease, event_id: str, why: str) -> bool:
        """Return whether the dead letter still awaited its replay. Writing the consumer fences the transaction."""
        at = self._take_in(transaction, states.RENEW, lease, heartbeat_at=NOW)
        key = self._key(lease.consumer_id, event_id)
        return self._update_letter(transaction, key, _REPLAYING, _resolving(at, lease.consumer_id, why)) is not None

    def _require_letter(
        self, consumer_id: str, event_id: str, transaction: Transaction | None = None
    ) -> RawBSONDocument:
        letters = raw(self._collection(LETTERS, transaction))
        query = {"_id": self._key(consumer_id, event_id), "tenant_id": self._tenant_id}
        with translated():
            stored = letters.find_one(query, session=session_of(transaction), hint=BY_ID)
        if stored is None:
            raise LetterNotFoundError(f"consumer {consumer_id!r} has no dead letter {event_id!r}")
        return stored

    # Taking an edge of the state table. `fields` are the arguments of `edge_update`.

    def _take(
        self,
        edge: DeliveryEdge,
        lease: Lease,
        *,
        read: int | None = None,
        done: Callable[[Consumer], bool] = lambda _: False,
        **fields: Any,  # noqa: ANN401
    ) -> bool:
        """Take an edge under a lease. If nothing matches, return whether an earlier attempt has `done` so."""
        query = self._filter(lease.consumer_id, edge_filter(edge, lease, read))
        with translated():
            written = self._cursors.update_one(query, edge_update(edge, **fields), hint=BY_ID)
        return bool(written.matched_count) or self._was_done(edge, lease, done)

    def _was_done(self, edge: DeliveryEdge, lease: Lease, done: Callable[[Consumer], bool]) -> bool:
        consumer = self._find(lease.consumer_id)
        if consumer is None or consumer.retired_at is not None:
            return False
        owner = "" if edge.releases_lease else lease.consumer.lease_owner
        return consumer.fence == lease.fence and consumer.lease_owner == owner and done(consumer)

    def _take_in(
        self,
        transaction: Transaction,
        edge: DeliveryEdge,
        lease: Lease,
        *,
        read: int | None = None,
        **fields: Any,  # noqa: ANN401
    ) -> datetime:
        """Take an edge under a lease and return the server time. Raises LeaseLostError."""
        query = edge_filter(edge, lease, read)
        at = self._update_in(transaction, lease.consumer_id, query, edge_update(edge, **fields))
        if at is not None:
            return at
        if edge.cursor is states.CursorChange.EVENT:
            raise LeaseLostError(f"{lease.consumer_id}: the lease was lost or the cursor has moved")
        raise LeaseLostError(f"{lease.consumer_id}: the lease was lost")

    def _take_as_operator(
        self,
        transaction: Transaction,
        edge: DeliveryEdge,
        consumer_id: str,
        **fields: Any,  # noqa: ANN401
    ) -> datetime:
        """Take an edge of a consumer that the transaction has read, and return the server time."""
        at = self._update_in(transaction, consumer_id, edge_filter(edge), edge_update(edge, **fields))
        if at is None:
            raise InvariantError("a consumer document disappeared during the transaction")
        return at

    def _under_lease(self, write: Callable[[Transaction], object]) -> bool:
        """Run a short transaction. Return False if LeaseLostError aborted it."""
        try:
            self._transact(write)
        except LeaseLostError:
            return False
        return True


def _resolving(at: datetime | str, by: str, why: str) -> Pipeline:
    return setting(
        state=LetterState.RESOLVED.value,
        settled_at=at,
        settled_by=literal(by[:MAX_WHY_CHARS]),
        settled_why=literal(why[:MAX_WHY_CHARS]),
    )
