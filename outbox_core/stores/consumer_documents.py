"""The reads and writes that a store provides for consumers, and their derivation from the delivery state table.

MongoDB runs the filters and pipelines as they are, and the in-memory store evaluates them with `memory.expressions`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar

from outbox_core.common.ids import join_key
from outbox_core.effects.pauses import PauseKind, Scope
from outbox_core.errors import InvariantError
from outbox_core.lifecycle.consumers import Lease, LetterState
from outbox_core.lifecycle.states import (
    REGISTER,
    CursorChange,
    DeliveryFence,
    FailureChange,
)
from outbox_core.stores.codec.transitions import NOW

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.lifecycle.consumers import Consumer, Lease
    from outbox_core.lifecycle.states import DeliveryEdge

_T = TypeVar("_T")
_Stored = TypeVar("_Stored")

OPEN_STATES = [LetterState.UNRESOLVED.value, LetterState.REPLAYING.value]

DUE_NOW: dict[str, Any] = {"idle_polls": 0, "next_poll_at": NOW}

Filter: TypeAlias = dict[str, Any]
Pipeline: TypeAlias = list[dict[str, Any]]


def edge_filter(edge: DeliveryEdge, lease: Lease | None = None, read: int | None = None) -> Filter:
    """Return what a consumer must match to take this edge. `read` is its cursor as last read."""
    query: Filter = {} if edge is REGISTER else {"retired_at": None}
    if edge.fence is DeliveryFence.HOLD:
        if lease is None:
            raise InvariantError(f"{edge.name} without a lease")
        # Also check the owner, because a released or revoked lease keeps its fence.
        query |= {"fence": lease.fence, "lease_owner": lease.consumer.lease_owner}
    if edge.cursor is CursorChange.EVENT:
        # An invalid cursor cannot advance. It must be reconciled.
        query["last_acked_sequence"] = read if read is None or read >= 0 else {"$in": []}
    return query


def edge_update(edge: DeliveryEdge, *, cursor: int | None = None, failing: object = None, **more: object) -> Pipeline:
    """Return an edge's update pipeline. `more` holds expressions for fields outside the state table."""
    fields = dict(more)
    if edge.fence is DeliveryFence.MINT:
        fields["fence"] = plus_one("fence")
    if edge.cursor is not CursorChange.KEEP:
        fields["last_acked_sequence"] = cursor
    if edge.failing is FailureChange.COUNT:
        fields["failing"] = failing
    elif edge.failing is FailureChange.CLEAR:
        fields["failing"] = None
    if edge.releases_lease:
        fields |= {"lease_owner": "", "lease_until": None}
    return setting(**fields)


def setting(**expressions: object) -> Pipeline:
    """Return a pipeline that sets these fields and `updated_at`. Other fields, even unknown ones, are kept."""
    return [{"$set": {"updated_at": NOW, **expressions}}]


def literal(text: str) -> dict[str, Any]:
    """Wrap a string so that a pipeline does not read a leading $ as a field path."""
    return {"$literal": text}


def plus_one(field: str) -> dict[str, Any]:
    """Increment a counter, resetting it first if it is not numeric."""
    return {"$add": [{"$cond": [{"$isNumber": f"${field}"}, f"${field}", 0]}, 1]}


def from_now(duration: timedelta) -> dict[str, Any]:
    """Return an expression for the server time plus `duration`."""
    return {"$add": [NOW, int(duration.total_seconds() * 1_000)]}


@dataclass(frozen=True, slots=True)
class ConsumerAudit:
    """An audit record about a consumer. If `key` is empty, the store chooses a unique one."""

    code: str
    consumer_id: str
    at: datetime
    detail: Mapping[str, str | int]
    by: str = ""
    why: str = ""
    key: str = ""


class ConsumerDocuments(ABC, Generic[_Stored]):
    """A tenant's consumers and dead letters, as documents of type `_Stored`.

    An update that returns a time returns the server's, or None if nothing matched.
    """

    def __init__(self, tenant_id: str, limits: Limits) -> None:
        self._tenant_id = tenant_id
        self._limits = limits

    def _key(self, *ids: str) -> str:
        """Return the key of a consumer or, with an event id too, of its dead letter."""
        return join_key(self._tenant_id, *ids)

    def _scope(self, consumer_id: str) -> Scope:
        return Scope(PauseKind.CONSUMER, self._tenant_id, consumer_id)

    @abstractmethod
    def all(self) -> Sequence[Consumer]:
        """Includes malformed registrations, which block pruning of the stream."""

    @abstractmethod
    def _transact(self, write: Callable[[Transaction], _T]) -> _T:
        """Run `write` atomically. It may run more than once."""

    @abstractmethod
    def _head(self, transaction: Transaction | None = None) -> int: ...

    @abstractmethod
    def _event_times(self, sequences: list[int]) -> Mapping[int, object]:
        """Return `occurred_at` by sequence number, for at least these events and the oldest stored one."""

    @abstractmethod
    def _find(self, consumer_id: str, transaction: Transaction | None = None) -> Consumer | None: ...

    @abstractmethod
    def _upsert(self, transaction: Transaction, consumer_id: str, update: Pipeline) -> tuple[Consumer, datetime]: ...

    @abstractmethod
    def _update(self, consumer_id: str, query: Filter, update: Pipeline) -> bool: ...

    @abstractmethod
    def _update_in(
        self, transaction: Transaction, consumer_id: str, query: Filter, update: Pipeline
    ) -> datetime | None: ...

    @abstractmethod
    def _update_if_free(
        self, consumer_id: str, owner: str, longest: timedelta, query: Filter, update: Pipeline
    ) -> tuple[Consumer, datetime] | None:
        """Update a consumer in one atomic write, unless another owner has a lease that ends within `longest`."""

    @abstractmethod
    def _find_by_pause(
        self, transaction: Transaction, consumer_ids: list[str] | None, *, paused: bool
    ) -> Sequence[Mapping[str, Any]]:
        """Return those of the consumers (None for all) that are paused, or not. Omits retired ones."""

    @abstractmethod
    def _write_paused(
        self, transaction: Transaction, document: Mapping[str, Any], request: OperatorRequest, *, paused: bool
    ) -> None:
        """Pause or resume a consumer from `_find_by_pause`, with its pause document and audit record."""

    @abstractmethod
    def _delete_pause(self, transaction: Transaction, scope: Scope) -> None: ...

    @abstractmethod
    def _find_letter(self, key: str, transaction: Transaction | None) -> _Stored | None: ...

    @abstractmethod
    def _list_letters(
        self, consumer_id: str | None, state: LetterState | None, after: str, limit: int
    ) -> Sequence[_Stored]: ...

    @abstractmethod
    def _decode(self, stored: _Stored) -> Mapping[str, Any]:
        """Return the fields of a document, or raise ValueError."""

    @abstractmethod
    def _readable(self, stored: _Stored) -> Mapping[str, Any]:
        """Return as many fields of a document as can be read."""

    @abstractmethod
    def _put_letter(self, transaction: Transaction, key: str, constants: Mapping[str, object]) -> None: ...

    @abstractmethod
    def _update_letter(
        self, transaction: Transaction, key: str, query: Filter, update: Pipeline
    ) -> datetime | None: ...

    @abstractmethod
    def _update_open_letters(
        self, transaction: Transaction, consumer_id: str, constants: Mapping[str, object]
    ) -> None: ...

    @abstractmethod
    def _audit(self, transaction: Transaction, record: ConsumerAudit) -> bool:
        """Write an audit record. Return False if its key exists."""

    @abstractmethod
    def _was_audited(self, transaction: Transaction, key: str) -> bool: ...
