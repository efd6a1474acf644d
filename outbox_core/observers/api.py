"""The public API for a tenant's consumers, and for deleting and restoring the rows of a PostgreSQL table."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.common.redaction import redact_text
from outbox_core.common.system import writer_id
from outbox_core.errors import InvalidInputError
from outbox_core.observers.consumers import (
    Consumer,
    DeliveryLetter,
    Floor,
    LetterState,
    Start,
    floor_of,
    require_consumer_id,
    require_registered,
)
from outbox_core.observers.events import CARD_DELETED, CARD_RESTORED
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.observers.store.protocols import RowChange

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.observers.store.protocols import LifecycleStore, RowWriter


_MAX_BY_CHARS = 200
_MAX_WHY_CHARS = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamState:
    """A stream's head, lowest stored sequence number, pruning limit and consumer lags.

    `waiting_since` holds the time of each consumer's oldest unacknowledged event.
    """

    head: int
    floor: int
    prunable: Floor
    lags: Mapping[str, int]
    waiting_since: Mapping[str, datetime]


class Consumers:
    """A tenant's consumers, returned by `Outbox.consumers(tenant)`.

    Any call may raise TransientError and is safe to retry. `by` (who) and `why` are written to the audit log. Nothing
    changes if a call raises InvalidInputError, ConsumerNotFoundError, ConsumerRetiredError or LetterNotFoundError.
    """

    def __init__(self, store: LifecycleStore) -> None:
        self._store = store

    def register(self, consumer_id: str, *, start: str, by: str = "") -> Consumer:
        """Register a consumer. The stream then retains the events that it has not acknowledged.

        `start` is "beginning" or "latest". An existing consumer is unchanged, including its start. A retired one is
        reactivated and reconciles first. The id must be stable across restarts (see `require_consumer_id`).
        """
        wanted = require_consumer_id(consumer_id, host=socket.gethostname(), process_id=os.getpid())
        if start not in set(Start):
            raise InvalidInputError(f"start: {start!r} must be one of {', '.join(Start)}")
        forbid_in_observer("register a consumer")
        return self._store.consumers.register(wanted, Start(start), _text(by, "by", _MAX_BY_CHARS))

    def all(self) -> Sequence[Consumer]:
        """Return all consumers, including retired ones."""
        return self._store.consumers.all()

    def get(self, consumer_id: str) -> Consumer:
        """Return a consumer. Raises ConsumerNotFoundError if it is not registered."""
        found = self._store.consumers.look(consumer_id).consumer
        return require_registered(found, self._store.tenant_id, consumer_id)

    def state(self) -> StreamState:
        """Return the stream's position, its pruning limit and the consumers that hold back pruning."""
        # Read consumers first, or a cursor that advances in between would be above the head and look invalid.
        consumers = self.all()
        head = self._store.stream.head()
        return StreamState(
            head=head,
            floor=self._store.stream.floor(),
            prunable=floor_of(consumers, head),
            lags=self._store.consumers.lags(),
            waiting_since=self._store.consumers.oldest_unacknowledged(),
        )

    def retire(self, consumer_id: str, *, by: str = "", why: str = "") -> bool:
        """Retire a consumer. Return False if it is already retired."""
        forbid_in_observer("retire a consumer")
        return self._store.consumers.retire(consumer_id, *audit_fields(by, why))

    def reconcile(self, consumer_id: str, *, by: str = "", why: str = "") -> None:
        """Have the consumer reconcile at its next poll."""
        forbid_in_observer("have a consumer reconcile")
        self._store.consumers.require_reconcile(consumer_id, *audit_fields(by, why))

    def skip(self, consumer_id: str, *, by: str = "", why: str = "") -> int:
        """Move the cursor to the head without reconciling, and return the head. Skipped events are never delivered."""
        forbid_in_observer("skip events")
        return self._store.consumers.skip(consumer_id, *audit_fields(by, why))

    def letters(
        self, *, consumer_id: str | None = None, state: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[DeliveryLetter]:
        """Return failed deliveries: `state` is "unresolved", "replaying" or "resolved"; `after` is CONSUMER|EVENT."""
        if state is not None and state not in set(LetterState):
            raise InvalidInputError(f"state: {state!r} must be one of {', '.join(LetterState)}")
        if limit < 1:
            raise InvalidInputError(f"limit must be at least 1, not {limit}")
        wanted = None if state is None else LetterState(state)
        return self._store.consumers.letters(consumer_id=consumer_id, state=wanted, after=after, limit=limit)

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        """Return one failed delivery."""
        return self._store.consumers.letter(consumer_id, event_id)

    def replay(self, consumer_id: str, event_id: str, *, by: str = "", why: str = "") -> bool:
        """Retry one failed delivery at the consumer's next poll. Return False if this is already requested."""
        forbid_in_observer("replay a dead letter")
        return self._store.consumers.ask_replay(consumer_id, event_id, *audit_fields(by, why))

    def resolve(self, consumer_id: str, event_id: str, *, by: str = "", why: str = "") -> bool:
        """Cancel a failed delivery. Return False if it is already resolved."""
        forbid_in_observer("resolve a dead letter")
        return self._store.consumers.resolve(consumer_id, event_id, *audit_fields(by, why))


def audit_fields(by: str, why: str) -> tuple[str, str]:
    """Validate who makes a change and why, and mask any secret."""
    return _text(by, "by", _MAX_BY_CHARS), _text(why, "why", _MAX_WHY_CHARS)


def _text(text: object, name: str, max_chars: int) -> str:
    if not isinstance(text, str) or len(text) > max_chars or not text.isprintable():
        raise InvalidInputError(f"{name}: must be one line of text, up to {max_chars} characters, not {text!r:.80}")
    return redact_text(text)[:max_chars]


class Rows:
    """A tenant's rows, returned by `Outbox.rows(tenant)`.

    `connection` is a psycopg connection, or a SQLAlchemy session or connection. The change, its event and its audit
    record join that transaction, which the caller commits. Until then, the tenant's other writers wait.

    InvalidInputError, RowNotFoundError and ConfigurationError leave the transaction usable. After any other error,
    roll it back.

    A SQLAlchemy session is flushed first, and objects that it has loaded show the change after a commit or `refresh`.
    A table name without a schema follows the connection's `search_path`; ConfigurationError is raised if that leads to
    another table. The setting `outbox.tenant` stays set for the rest of the transaction, unless the caller had set it.
    """

    def __init__(self, writer: RowWriter, tenant: Id) -> None:
        self._writer = writer
        self._tenant_id = require_id(as_id(tenant), "tenant")

    def delete(self, row_id: Id, *, connection: object, by: str = "", why: str = "") -> LifecycleEvent | None:
        """Set the row's `deleted_at` and return the event, or None if the row is already deleted."""
        return self._write(CARD_DELETED, row_id, connection, by, why)

    def restore(self, row_id: Id, *, connection: object, by: str = "", why: str = "") -> LifecycleEvent | None:
        """Clear the row's `deleted_at` and return the event, or None if the row is not deleted."""
        return self._write(CARD_RESTORED, row_id, connection, by, why)

    def _write(self, event_type: str, row_id: Id, connection: object, by: str, why: str) -> LifecycleEvent | None:
        forbid_in_observer(f"write {event_type}")
        change = RowChange(self._tenant_id, as_id(row_id), event_type, *audit_fields(by, why), writer_id())
        return self._writer.write(connection, change)
