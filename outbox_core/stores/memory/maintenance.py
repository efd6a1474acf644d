"""Cross-tenant maintenance operations."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.effects.chunks import CHUNK_CHECK
from outbox_core.effects.order import EPOCH
from outbox_core.effects.states import LIVE, UNFINISHED, State
from outbox_core.lifecycle.consumers import LetterState
from outbox_core.stores.chunks import CHUNKS, KEPT_UNTIL
from outbox_core.stores.codec.chords import CHORDS
from outbox_core.stores.codec.effects import EFFECTS, revocation_times
from outbox_core.stores.codec.lifecycle import CURSORS, LETTERS
from outbox_core.stores.memory.database import storable_document
from outbox_core.stores.memory.effects import due_time
from outbox_core.stores.memory.leases import MemoryLeases
from outbox_core.stores.memory.lifecycle.consumers import is_pollable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Entropy
    from outbox_core.stores.memory.database import Document, MemoryDatabase


class MemoryMaintenance:
    """The Maintenance operations in memory."""

    def __init__(self, database: MemoryDatabase, limits: Limits, entropy: Entropy) -> None:
        self._database = database
        self._limits = limits
        self._entropy = entropy
        self.leases = MemoryLeases(database)

    def now(self) -> datetime:
        return self._database.clock.now()

    def tick_due(self, name: str, interval: timedelta) -> bool:
        with self._database.lock:
            now = self._database.clock.now()
            tick = self._database.get("ticks", name)
            if tick is not None and now < tick["next_at"] <= now + interval + self._limits.op_timeout:
                return False
            self._database.put("ticks", {"_id": name, "next_at": now + interval})
            return True

    def undrained_tenants(self, after: str, limit: int) -> Sequence[str]:
        counters = self._all("event_sequences")
        return _page((counter["tenant_id"] for counter in counters if counter.get("undrained") is True), after, limit)

    def due_tenants(self) -> Sequence[str]:
        since: dict[str, datetime] = {}
        for effect in self._all("trigger_effects"):
            if effect.get("state") in LIVE:
                # Sort invalid due times first, so that the next claim dead-letters those effects.
                due = due_time(effect) or datetime.min.replace(tzinfo=UTC)
                since[effect["tenant_id"]] = min(due, since.get(effect["tenant_id"], due))
        now = self.now()
        tenants = [tenant for tenant, due in since.items() if due <= now]
        return sorted(tenants, key=lambda tenant: (since[tenant], tenant))

    def tenants_to_unblock(self) -> Sequence[str]:
        return sorted({effect["tenant_id"] for effect in self._all("trigger_effects") if effect.get("key_changed")})

    def due_queues(self, for_s: float = 0) -> Mapping[str, Sequence[str]]:
        found: dict[str, set[str]] = {}
        since = self.now() - timedelta(seconds=for_s)
        for effect in self._all("trigger_effects"):
            due = due_time(effect)
            if effect.get("queue") and due and due <= since:
                found.setdefault(effect["queue"], set()).add(effect["tenant_id"])
        return {queue: sorted(tenants) for queue, tenants in found.items()}

    def unfinished_tenants(self) -> Sequence[str]:
        effects = self._all("trigger_effects")
        return sorted({effect["tenant_id"] for effect in effects if effect.get("state") in UNFINISHED})

    def estimated_now(self) -> datetime:
        return self.now()

    def remember_revoked(self, keys: Sequence[str]) -> None:
        with self._database.lock:
            for key in keys:
                self._database.put("revocations", {"_id": key, "at": self._database.clock.now()})

    def check_chunks(self, limit: int) -> int:
        with self._database.lock:
            now = self.now()
            due = [chunk for chunk in self._all(CHUNKS) if chunk["check_at"] <= now][:limit]
            used = {
                one for name in (EFFECTS, CHORDS) for document in self._all(name) for one in document.get(CHUNKS, ())
            }
            for chunk in due:
                if chunk["_id"] in used or chunk.get(KEPT_UNTIL, now) > now:
                    self._database.put(CHUNKS, {**chunk, "check_at": now + CHUNK_CHECK})
                else:
                    self._database.delete(CHUNKS, chunk["_id"])
        return len(due)

    def forget_revoked(self, keys: Sequence[str]) -> None:
        with self._database.lock:
            for key in keys:
                self._database.put("revocations", {"_id": key, "at": EPOCH})

    def revoked(self, keys: Sequence[str]) -> Mapping[str, datetime]:
        with self._database.lock:
            return revocation_times(filter(None, (self._database.get("revocations", key) for key in keys)))

    def lagging_tenants(self, after: str, limit: int) -> tuple[Sequence[str], str]:
        with self._database.lock:
            counters = sorted(
                (c for c in self._database.documents("event_sequences").values() if c["tenant_id"] > after),
                key=lambda counter: str(counter["tenant_id"]),
            )
            looked_at = counters[:limit]
            lagging = [
                counter["tenant_id"]
                for counter in looked_at
                if counter.get("undrained") is not True and counter["last_seq"] > self._reached(counter["tenant_id"])
            ]
        return lagging, looked_at[-1]["tenant_id"] if len(looked_at) == limit else ""

    def due_consumers(self, consumer_ids: Sequence[str], hold: timedelta, limit: int) -> Sequence[tuple[str, str]]:
        with self._database.lock:
            now = self._database.clock.now()
            found: list[tuple[str, str]] = []
            documents = sorted(
                self._database.documents(CURSORS).values(),
                key=lambda one: (due_time({"not_before": one.get("next_poll_at")}) or now, str(one["_id"])),
            )
            for document in documents:
                if not _is_due(document, consumer_ids, now, self._limits):
                    continue
                again = (document.get("failing") or {}).get("next_attempt_at")
                if isinstance(again, datetime) and again > now and not self._replays(document):
                    self._postpone(document, again, idle=False)
                elif not self._has_work(document):
                    polls = document.get("idle_polls", 0)
                    delay = self._limits.idle_delay(polls) * self._entropy.jitter()
                    self._postpone(document, now + delay, idle=True)
                elif len(found) < limit:
                    self._postpone(document, now + hold, idle=False)
                    found.append((document["tenant_id"], document["consumer_id"]))
        return found

    def _has_work(self, document: Document) -> bool:
        """Return whether a consumer is behind, must reconcile or has a dead letter to replay."""
        counter = self._database.get("lifecycle_sequences", document["tenant_id"])
        head = counter["last_sequence"] if counter else 0
        cursor = document.get("last_acked_sequence")
        return document.get("must_reconcile", False) or cursor != head or self._replays(document)

    def _replays(self, document: Document) -> bool:
        return any(
            (letter["tenant_id"], letter["consumer_id"], letter["state"])
            == (document["tenant_id"], document["consumer_id"], LetterState.REPLAYING)
            for letter in self._database.documents("lifecycle_dead_letters").values()
        )

    def _postpone(self, document: Document, until: datetime, *, idle: bool) -> None:
        polls = document.get("idle_polls", 0) + 1 if idle else 0
        self._database.put(CURSORS, storable_document({**document, "next_poll_at": until, "idle_polls": polls}))

    def tenants(self, after: str, limit: int) -> Sequence[str]:
        known = {str(document["_id"]) for document in self._all("event_sequences") + self._all("trigger_cursors")}
        known |= {effect["tenant_id"] for effect in self._all("trigger_effects")}
        return _page(known, after, limit)

    def dead_tenants(self, after: str, limit: int) -> Sequence[str]:
        dead = [effect for effect in self._all("trigger_effects") if effect.get("state") == State.FAILED]
        dead += [letter for letter in self._all(LETTERS) if letter.get("state") == LetterState.UNRESOLVED]
        return _page({str(document["tenant_id"]) for document in dead}, after, limit)

    def lifecycle_tenants(self, after: str, limit: int) -> Sequence[str]:
        return _page((str(counter["_id"]) for counter in self._all("lifecycle_sequences")), after, limit)

    def audit_tenants(self, after: str, limit: int) -> Sequence[str]:
        return _page({record["tenant_id"] for record in self._all("run_audit")}, after, limit)

    def prune_audit(self, tenant_id: str, older_than: timedelta, limit: int) -> int:
        cutoff = self.now() - older_than
        with self._database.lock:
            old = [record for record in self._database.of_tenant("run_audit", tenant_id) if record["at"] < cutoff]
            old.sort(key=lambda record: record["at"])
            return sum(self._database.delete("run_audit", record["_id"]) for record in old[:limit])

    def ensure_schema(self) -> Sequence[str]:
        """Return no steps: the in-memory store has no schema."""
        return ()

    def pending_schema(self) -> Sequence[str]:
        """Return no steps: the in-memory store has no schema."""
        return ()

    def _all(self, collection: str) -> list[Document]:
        with self._database.lock:
            return list(self._database.documents(collection).values())

    def _reached(self, tenant_id: str) -> int:
        cursor = self._database.get("trigger_cursors", tenant_id)
        return 0 if cursor is None else int(cursor["seq"])


def _page(tenants: Iterable[str], after: str, limit: int) -> list[str]:
    return sorted(tenant for tenant in tenants if tenant > after)[:limit]


def _is_due(document: Document, consumer_ids: Sequence[str], now: datetime, limits: Limits) -> bool:
    due = document.get("next_poll_at")
    return (
        document.get("consumer_id") in consumer_ids
        and is_pollable(document, now, limits)
        and (not isinstance(due, datetime) or due <= now)
    )
