"""What lifecycle consumers need from a database. MongoDB and PostgreSQL both provide it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.domain.lifecycle_event import superseded

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.domain.board import Card
    from outbox_core.domain.lifecycle_event import LifecycleEvent
    from outbox_core.ports.cards import Cards
    from outbox_core.ports.consumers import Consumers
    from outbox_core.ports.lifecycle_stream import StreamReader
    from outbox_core.ports.maintenance import LifecycleMaintenance
    from outbox_core.ports.transactions import OwnTransactions, Transaction


class Entities(Protocol):
    """The records whose deletions are observed. Every call may raise TransientError."""

    def superseded(self, events: Sequence[LifecycleEvent], transaction: Transaction | None = None) -> set[int]:
        """Return the sequence numbers of the deletions that have since been reversed (L18)."""
        ...

    def live(self) -> Iterator[Card]:
        """Yield the records that are not deleted, in id order. Rows of a table have only their tenant and id."""
        ...


@dataclass(frozen=True, slots=True)
class CardEntities:
    """Implements Entities for cards."""

    cards: Cards

    def superseded(self, events: Sequence[LifecycleEvent], transaction: Transaction | None = None) -> set[int]:
        """See Entities."""
        deletions = self.cards.deletions({event.task_id for event in events}, transaction)
        return {event.sequence for event in events if superseded(event, deletions.get(event.task_id))}

    def live(self) -> Iterator[Card]:
        """See Entities."""
        after = ""
        while page := self.cards.live(after=after):
            yield from page
            after = page[-1].card_id


class LifecycleStore(Protocol):
    """The ports of one tenant. They never read or change another tenant's data."""

    @property
    def tenant_id(self) -> str: ...  # noqa: D102 - see the types
    @property
    def stream(self) -> StreamReader: ...  # noqa: D102
    @property
    def consumers(self) -> Consumers: ...  # noqa: D102
    @property
    def entities(self) -> Entities: ...  # noqa: D102
    @property
    def transactions(self) -> OwnTransactions: ...  # noqa: D102


class LifecycleDatabase(Protocol):
    """All tenants of one database."""

    @property
    def maintenance(self) -> LifecycleMaintenance:
        """Operations that span tenants."""
        ...

    def tenant(self, tenant_id: str) -> LifecycleStore:
        """Return a tenant's handle. Raises InvalidInputError for an invalid id. No I/O."""
        ...


class RowChange(NamedTuple):
    """A request to delete or restore a row of the application's table."""

    tenant_id: str
    row_id: object
    event_type: str
    by: str
    why: str
    writer_process_id: str


class RowWriter(Protocol):
    """Changes rows in a caller's transaction."""

    def write(self, connection: object, change: RowChange) -> LifecycleEvent | None:
        """Change the row with its event and audit record, or return None if it is already in that state."""
        ...
