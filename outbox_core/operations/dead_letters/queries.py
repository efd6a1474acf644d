"""List and look up a tenant's dead letters of every kind."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.effects.dead_letters import NEVER, delivery_of, letter_of_effect, order_of
from outbox_core.effects.states import EDGES, State
from outbox_core.errors import EffectNotFoundError, LetterNotFoundError
from outbox_core.lifecycle.consumers import LetterState, letter_of_delivery
from outbox_core.lifecycle.store import LifecycleDatabase
from outbox_core.store import TenantStore

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.dead_letters import DeadFilter, DeadLetter, LetterPosition
    from outbox_core.lifecycle.consumers import DeliveryLetter
    from outbox_core.lifecycle.store import LifecycleStore
    from outbox_core.store import Store


_DEAD_LETTER_EDGES = frozenset(edge.name for edge in EDGES if edge.target is State.FAILED)


@dataclass(frozen=True, slots=True)
class BothDatabases:
    """Presents the dead letters of two databases as those of one."""

    effects: Store
    lifecycle: LifecycleDatabase

    @property
    def maintenance(self) -> BothDatabases:
        """The operations that span tenants."""
        return self

    def now(self) -> datetime:
        """Return the later of the servers' times."""
        return max(self.effects.maintenance.now(), self.lifecycle.maintenance.now())

    def dead_tenants(self, after: str, limit: int) -> list[str]:
        """Return a page of the tenants with dead letters in either database."""
        first, second = self.effects.maintenance, self.lifecycle.maintenance
        return sorted({*first.dead_tenants(after, limit), *second.dead_tenants(after, limit)})[:limit]

    def tenant(self, tenant_id: str) -> TenantStore:
        """Return a tenant's effects together with its consumers."""
        return replace(self.effects.tenant(tenant_id), consumers=self.lifecycle.tenant(tenant_id).consumers)


LetterSource: TypeAlias = LifecycleDatabase | BothDatabases


@dataclass(frozen=True, slots=True)
class LetterPage:
    """A page of dead letters. `next` is the next page's cursor, or None at the end."""

    letters: Sequence[DeadLetter]
    next: LetterPosition | None


def list_dead_letters(
    store: LifecycleStore, asked: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
) -> LetterPage:
    """Return up to `limit` dead letters following `after`, oldest first.

    Reads are indexed, so the cost is proportional to the page size. Dead letters settled during pagination are omitted,
    and new ones appear at the end.
    """
    rows = store.effects.dead(asked, after=after, limit=limit) if isinstance(store, TenantStore) else ()
    deliveries = store.consumers.dead(asked, after=after, limit=limit)
    found = [letter_of_effect(store.tenant_id, row) for row in rows]
    found += [letter_of_delivery(store.tenant_id, delivery) for delivery in deliveries]
    page = sorted(found, key=_order)[:limit]
    return LetterPage(page, page[-1].place if len(page) == limit else None)


def _order(letter: DeadLetter) -> tuple[object, ...]:
    """Return the sort key. The sort is stable, so non-string keys keep the store's order."""
    parked_at, rank, text = order_of(letter.parked_at, letter.key)
    return parked_at, rank, text if isinstance(letter.key, str) else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WholeLetter:
    """A dead letter with its stored details: either `row` (the effect, with `history` and `run`) or `delivery`.

    `dead` is whether it is still a dead letter. `state` is the state of the effect or delivery.
    """

    letter: DeadLetter
    dead: bool
    state: str
    row: Mapping[str, Any] | None = None
    delivery: DeliveryLetter | None = None


def show_dead_letter(store: LifecycleStore, letter_id: str) -> WholeLetter:
    """Return a dead letter by id, even if it has been settled.

    Raises LetterNotFoundError if it does not exist, has expired, or is an effect that was never dead-lettered.
    """
    delivery_key = delivery_of(letter_id)
    if delivery_key is not None:
        return _delivery(store, *delivery_key)
    missing = LetterNotFoundError(f"tenant {store.tenant_id} has no dead letter {letter_id[:200]!r}")
    if not isinstance(store, TenantStore):
        raise missing
    try:
        row = store.effects.get(letter_id)
    except EffectNotFoundError:
        raise missing from None
    if row.get("state") != State.FAILED and not _was_dead(row):
        raise LetterNotFoundError(f"{letter_id[:200]!r} is {row.get('state')}, and never was a dead letter")
    parked_at = row.get("updated_at")
    shown = row if isinstance(parked_at, datetime) else {**row, "updated_at": NEVER}
    return WholeLetter(
        letter=letter_of_effect(store.tenant_id, shown),
        dead=row.get("state") == State.FAILED,
        state=str(row.get("state")),
        row=row,
    )


def _was_dead(row: Mapping[str, Any]) -> bool:
    history = row.get("history")
    entries = history if isinstance(history, list) else ()
    return any(isinstance(entry, dict) and entry.get("edge") in _DEAD_LETTER_EDGES for entry in entries)


def _delivery(store: LifecycleStore, consumer_id: str, event_id: str) -> WholeLetter:
    found = store.consumers.letter(consumer_id, event_id)
    document = {
        "consumer_id": consumer_id,
        "event_id": event_id,
        "sequence": found.sequence,
        "parked_at": found.parked_at,
        "attempts": found.attempts,
        "failure_class": found.failure_class,
        "replays": found.replays,
    }
    return WholeLetter(
        letter=letter_of_delivery(store.tenant_id, document),
        dead=found.state is LetterState.UNRESOLVED,
        state=found.state.value,
        delivery=found,
    )
