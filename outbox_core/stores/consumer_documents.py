"""The reads and writes that a store provides for consumers, and their derivation from the delivery state table."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from enum import Enum, auto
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

Changes: TypeAlias = dict[str, Any]
"""The fields to set. Each value is a constant, `Computed`, `FromNow` or nested `Changes`. Other fields are kept."""

Condition: TypeAlias = dict[str, Any]
"""The values that fields must have. None also matches a missing field, and NO_VALUE matches nothing."""

NO_VALUE = object()


class Computed(Enum):
    """A value that the store computes as it writes."""

    NOW = auto()
    INCREMENT = auto()
    """The stored value plus one, or 1 if it is not a number."""

    STORED_OR_ZERO = auto()


@dataclass(frozen=True, slots=True)
class FromNow:
    """The server time plus `delay`. With `keep_later`, a later stored time stays."""

    delay: timedelta
    keep_later: bool = False


DUE_NOW: Changes = {"idle_polls": 0, "next_poll_at": Computed.NOW}


def edge_condition(edge: DeliveryEdge, lease: Lease | None = None, read: int | None = None) -> Condition:
    """Return what a consumer must match to take this edge. `read` is its cursor as last read."""
    condition: Condition = {} if edge is REGISTER else {"retired_at": None}
    if edge.fence is DeliveryFence.HOLD:
        if lease is None:
            raise InvariantError(f"{edge.name} without a lease")
        # Also check the owner, because a released or revoked lease keeps its fence.
        condition |= {"fence": lease.fence, "lease_owner": lease.consumer.lease_owner}
    if edge.cursor is CursorChange.EVENT:
        # An invalid cursor cannot advance. It must be reconciled.
        condition["last_acked_sequence"] = read if read is None or read >= 0 else NO_VALUE
    return condition


def edge_changes(
    edge: DeliveryEdge, *, cursor: int | None = None, failing: Changes | None = None, **more: object
) -> Changes:
    """Return what this edge writes. `more` holds fields outside the state table."""
    changes: Changes = dict(more)
    if edge.fence is DeliveryFence.MINT:
        changes["fence"] = Computed.INCREMENT
    if edge.cursor is not CursorChange.KEEP:
        changes["last_acked_sequence"] = cursor
    if edge.failing is FailureChange.COUNT:
        changes["failing"] = failing
    elif edge.failing is FailureChange.CLEAR:
        changes["failing"] = None
    if edge.releases_lease:
        changes |= {"lease_owner": "", "lease_until": None}
    return changes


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
    def _upsert(self, transaction: Transaction, consumer_id: str, changes: Changes) -> tuple[Consumer, datetime]: ...

    @abstractmethod
    def _update(self, consumer_id: str, condition: Condition, changes: Changes) -> bool: ...

    @abstractmethod
    def _update_in(
        self, transaction: Transaction, consumer_id: str, condition: Condition, changes: Changes
    ) -> datetime | None: ...

    @abstractmethod
    def _update_if_free(
        self, consumer_id: str, owner: str, longest: timedelta, condition: Condition, changes: Changes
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
    def _put_letter(self, transaction: Transaction, key: str, constants: Changes) -> None: ...

    @abstractmethod
    def _update_letter(
        self, transaction: Transaction, key: str, among: list[str], changes: Changes, *, upto: datetime | None = None
    ) -> datetime | None:
        """Update a dead letter if its state is `among` these and it did not fail after `upto`."""

    @abstractmethod
    def _update_open_letters(self, transaction: Transaction, consumer_id: str, constants: Changes) -> None: ...

    @abstractmethod
    def _audit(self, transaction: Transaction, record: ConsumerAudit) -> bool:
        """Write an audit record. Return False if its key exists."""

    @abstractmethod
    def _was_audited(self, transaction: Transaction, key: str) -> bool: ...
