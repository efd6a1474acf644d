"""The reads and audited changes of a tenant's effects that operators use."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.engine.store.protocols import EffectStore

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.model.dead_letters import DeadFilter, LetterGroup, LetterPosition
    from outbox_core.engine.model.effect import (
        Attributes,
        NewEffect,
    )
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect


@dataclass(frozen=True, slots=True, kw_only=True)
class CreatedEffect:
    """The fields that an effect was created with. Unreadable ones are None or ""."""

    effect_id: str
    seq: int | None
    event_id: str
    kind: str
    sub_id: str
    attributes: Attributes | None


MAX_SCANNED = 1_000
"""Maximum effects scanned per page when filtering by subscription."""


@dataclass(frozen=True, slots=True)
class EffectPage:
    """A page of raw effects. `next_after` is "" on the last page; `looked` counts the effects scanned."""

    rows: Sequence[Mapping[str, Any]]
    next_after: str
    looked: int


class AdministeredEffects(EffectStore, Protocol):
    """An `EffectStore` with the methods for operators. Every call may raise TransientError."""

    def limiter(self, bot_id: str) -> Limiter | None:
        """Return the most recently used limiter that applies to this tenant's effects of a bot."""

    def next_due(self) -> datetime | None:
        """Return when the next live effect is due, or None."""

    def get(self, effect_id: str) -> Mapping[str, Any]:
        """Return the raw effect with its run record under `run`, or raise EffectNotFoundError."""

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return raw effects in id order after `after`."""

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> EffectPage:
        """Return a page of raw effects in one state.

        Live effects sort by due time, oldest first; paused ones by subscription, then due time. Failed and done effects
        sort by when they reached that state, newest first. Ties follow creation order in the same direction. Effects
        without a valid sort time are omitted.

        Raises InvalidInputError unless `after` is empty or a `next_after`. A page scans at most MAX_SCANNED effects, so
        with `sub_id` it can be short or empty without being the last.
        """

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return raw effects by id, omitting missing ones."""

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return raw run records by effect id, omitting missing ones. A run record can outlive its effect."""

    def counts(self, most_done: int | None = None) -> Mapping[str, int]:
        """Count effects by state in one snapshot, with done effects as `done:<outcome>`.

        Uses only the index. Effects in an unknown state are not counted, nor are done effects other than the
        latest `most_done`.
        """

    def dead(
        self, filters: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return raw failed effects after `after`, sorted by `updated_at` (the time of dead-lettering) and key.

        Those without a valid `updated_at` are omitted. Keys use the store's order, so a damaged, non-string key does
        not break pagination. Only the effect and event kinds match. Reads only the documents it returns.
        """

    def dead_counts(self, filters: DeadFilter) -> Mapping[LetterGroup, int]:
        """Count what `dead` would return, by kind, bot and error class, using only the index."""

    def replay(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        """Make failed effects due with their attempts reset, auditing each in the transaction.

        Returns the ids that this operation replayed, including in an earlier attempt of this call. Only one of two
        concurrent operations replays an effect, and no operation replays it twice. Skips effects that failed again
        after `upto`, and dead events (see `rematched`). Takes keys from `dead`; a non-string key is returned as its
        `repr`. Raises ContentionError if an effect is settled concurrently; retry the aborted transaction.

        The request's `accepted` tasks lose the marks for which a retry is refused, unless they have run since.
        """

    def discard(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        """Discard failed effects, including dead events. Otherwise like `replay`."""

    def rematched(self, transaction: Transaction, effect_id: str, request: OperatorRequest, created: int) -> bool:
        """Settle a dead event after its `created` effects have been materialized. Audited.

        Returns False if it is no longer a dead event, unless this operation settled it. Raises like `replay`.
        """

    def cancel_many(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Settle waiting effects without running them, and audit that. Returns the ids that this operation changed."""

    def run_many_now(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Make pending effects due, unless they already are. Otherwise like `cancel_many`.

        A request to `accept_changes` instead applies to the started tasks that are pending, paused or
        blocked. They lose their open wait, become due and keep their state.
        """

    def end_wait(self, transaction: Transaction, task: StoredEffect, position: str, request: OperatorRequest) -> bool:
        """Move the end of a suspended task's wait, the step at `position`, to now. Make the task due, and audit that.

        Returns False if the task has been claimed or has ended since it was read. A paused task stays paused. A
        repeated call with the same request changes nothing, and returns True.
        """

    def cancel_matches(
        self, transaction: Transaction, effect_ids: Sequence[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Like `cancel_many`, for matches. A claimed one is cancelled too, and its worker cannot store the call."""

    def cancel_replaced(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Like `cancel_many`, for tasks whose ids the last task of a canvas has yet to take over."""

    def terminate(self, transaction: Transaction, effect_id: str, request: OperatorRequest) -> bool:
        """Revoke a claimed task, and ask its worker, once, to end the run. Otherwise like `rematched`."""

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        """Return the raw effects of these events in id order, including dead events of these events or documents."""

    def launches_of(self, event_ids: Iterable[str], sub_id: str) -> Sequence[StoredEffect]:
        """Return one subscription's first and repeated launches of these events, ordered by id."""

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return the raw run records of these events by effect id. A run record can outlive its effect."""

    def made(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[CreatedEffect]:
        """Return the effects of these events and the dead events of these documents, in one read."""

    def walk(self, after: str, limit: int) -> Sequence[CreatedEffect]:
        """Return up to `limit` effects in id order after `after`, without their attributes."""

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, request: OperatorRequest
    ) -> frozenset[str]:
        """Recreate missing effects with creation time `now`, auditing each in the transaction.

        Returns the ids that this operation created, including in an earlier attempt of this call. Existing effects are
        unchanged. Raises ContentionError if an effect is created concurrently; retry the aborted transaction.
        """
