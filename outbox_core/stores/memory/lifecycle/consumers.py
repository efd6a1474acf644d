"""A tenant's in-memory consumers: registration, status and operator actions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import is_id
from outbox_core.effects.pauses import AUDIT_PAUSED, AUDIT_RESUMED, PauseKind, Scope
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import Consumer, ConsumerSnapshot, LetterState, Start, lag, resume_after
from outbox_core.stores.memory.documents import storable_document
from outbox_core.stores.memory.lifecycle.dead_letters import LetterRows
from outbox_core.stores.memory.lifecycle.documents import consumer_of, cursor_of
from outbox_core.stores.memory.lifecycle.leasing import LeasedRows
from outbox_core.stores.memory.lifecycle.rows import CURSORS, FREE, active, leased
from outbox_core.stores.memory.pauses import PAUSES, was_audited, write_pause, write_resumption

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.dead_letters import OperatorRequest


class MemoryConsumers(LeasedRows, LetterRows):
    """Implements ports.consumers.Consumers."""

    def register(self, consumer_id: str, start: Start, by: str) -> Consumer:
        with self._database.lock:
            now, found = self._now(), self._find(consumer_id)
            if found is not None and found.get("retired_at") is None:
                return consumer_of(found)
            document = {
                **(found or {}),
                "_id": self._key(consumer_id),
                "tenant_id": self._tenant_id,
                "consumer_id": consumer_id,
                "start": start.value,
                "last_acked_sequence": None,
                "must_reconcile": found is not None,
                "registered_at": now,
                "retired_at": None,
                "paused_at": None,
                "stopped_for": "",
                "heartbeat_at": None,
                "fence": (found or {}).get("fence", 0),
                "failing": None,
                "idle_polls": 0,
                "next_poll_at": now,
                **FREE,
            }
            self._database.put(CURSORS, storable_document(document))
            self._told(delivery.REGISTER, document, by, "", {"start": start.value})
            return consumer_of(document)

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        with self._database.lock:
            found = self._find(consumer_id)
            replays = any(letter["state"] == LetterState.REPLAYING for letter in self._letters(consumer_id))
            return ConsumerSnapshot(
                consumer=None if found is None else consumer_of(found),
                head=self._stream.head(),
                now=self._now(),
                replays=replays,
            )

    def all(self) -> Sequence[Consumer]:
        with self._database.lock:
            return [consumer_of(document) for document in self._documents()]

    def retire(self, consumer_id: str, by: str, why: str) -> bool:
        with self._database.lock:
            found = self._found(consumer_id)
            if found.get("retired_at") is not None:
                return False
            now = self._now()
            for letter in self._letters(consumer_id):
                if letter["state"] != LetterState.RESOLVED:
                    self._settle(letter, by=by, why="its consumer was retired")
            retired = {**found, **self._minted(found), "retired_at": now, "failing": None, **FREE}
            self._database.put(CURSORS, storable_document(retired))
            # A consumer that is registered again starts unpaused.
            self._database.delete(PAUSES, self._scope(consumer_id).key)
            self._told(delivery.RETIRE, retired, by, why, {"cursor": str(consumer_of(found).cursor)})
            return True

    def set_paused(self, consumer_ids: Iterable[str] | None, said: OperatorRequest, *, paused: bool) -> Sequence[str]:
        write, code = (write_pause, AUDIT_PAUSED) if paused else (write_resumption, AUDIT_RESUMED)
        with self._database.lock:
            asked = [self._scope(one) for one in consumer_ids or () if is_id(one)]
            # Include changes from an earlier attempt of this operation whose response was lost.
            changed = {scope.name for scope in asked if was_audited(self._database, scope, code, said)}
            now, wanted = self._now(), None if consumer_ids is None else set(consumer_ids)
            for document in self._documents():
                consumer_id = document["consumer_id"]
                is_other = document.get("retired_at") is None and (document.get("paused_at") is None) is paused
                if not is_other or consumer_id in changed or (wanted is not None and consumer_id not in wanted):
                    continue
                moved = {"paused_at": now if paused else None, "idle_polls": 0, "next_poll_at": now}
                self._database.put(CURSORS, {**document, **moved})
                write(self._database, self._scope(consumer_id), said)
                changed.add(consumer_id)
        return sorted(changed)

    def _scope(self, consumer_id: str) -> Scope:
        return Scope(PauseKind.CONSUMER, self._tenant_id, consumer_id)

    def require_reconcile(self, consumer_id: str, by: str, why: str) -> None:
        with self._database.lock:
            found = self._active(consumer_id)
            asked = {
                **found,
                **self._minted(found),
                **FREE,
                "must_reconcile": True,
                "failing": None,
                "stopped_for": "",
            }
            self._database.put(CURSORS, {**asked, "idle_polls": 0, "next_poll_at": self._now()})
            self._audit_once(delivery.AUDIT_RECONCILE_ASKED, consumer_id, by, why, {})

    def skip(self, consumer_id: str, by: str, why: str) -> int:
        with self._database.lock:
            found, head = self._active(consumer_id), self._stream.head()
            skipped = {
                **found,
                **self._moved(delivery.SKIP, head),
                **self._minted(found),
                "must_reconcile": False,
                "stopped_for": "",
                "idle_polls": 0,
                "next_poll_at": self._now(),
                **FREE,
            }
            self._database.put(CURSORS, skipped)
            self._audit_once(delivery.AUDIT_SKIPPED, consumer_id, by, why, {"head": head})
            return head

    def wake(self, consumer_ids: Iterable[str]) -> Sequence[str]:
        wanted = set(consumer_ids)
        with self._database.lock:
            now, head = self._now(), self._stream.head()
            woken = [
                document
                for document in self._documents()
                if document["consumer_id"] in wanted
                and active(document)
                and not document.get("stopped_for")
                and not leased(document, now, self._limits.longest_consumer_lease + self._limits.op_timeout)
                and document.get("failing") is None
                and ((cursor := cursor_of(document.get("last_acked_sequence"))) is None or cursor < head)
            ]
            for document in woken:
                self._database.put(CURSORS, {**document, "next_poll_at": now, "idle_polls": 0})
        return sorted(document["consumer_id"] for document in woken)

    def lags(self) -> Mapping[str, int]:
        with self._database.lock:
            head = self._stream.head()
            waiting = [one for one in self.all() if one.retired_at is None]
        return {one.consumer_id: lag(one.cursor, head) for one in waiting}

    def oldest_unacknowledged(self) -> Mapping[str, datetime]:
        found: dict[str, datetime] = {}
        with self._database.lock:
            for consumer_id, behind in self.lags().items():
                cursor = consumer_of(self._found(consumer_id)).cursor
                rows = self._stream.rows_after(resume_after(cursor)) if behind else []
                if rows:
                    found[consumer_id] = rows[0]["occurred_at"]
        return found
