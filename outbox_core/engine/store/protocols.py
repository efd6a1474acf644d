"""The store of effects: insert, claim and settle. No other store handles a claim_id."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeAlias

from outbox_core.engine.model.chunks import CHUNK_CHECK

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.effect import (
        Claim,
        DueEffect,
        Effect,
        Enqueued,
        Holder,
        MergedCalls,
        NewEffect,
        NewTask,
        Reservation,
        Revoked,
        Unblocked,
        Unique,
    )
    from outbox_core.engine.model.flow import OrderingKey
    from outbox_core.engine.model.leases import Held, Renewal
    from outbox_core.engine.model.outcomes import Settlement, TransitionValues
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.work_kind import WorkKind
    from outbox_core.engine.pauses.scopes import Scope, Unrunnable
    from outbox_core.engine.workflows.chords import Chord, ChordCheck, ChordHead
    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.resuming import Resumption, SuspendedTask
    from outbox_core.engine.workflows.steps import Caller, Recipient, Signal, StoredStep

Claims: TypeAlias = "Sequence[tuple[Claim, Mapping[str, Settlement]]]"
"""Some claims, each with the settlements of its effects by their ids."""


@dataclass(frozen=True, slots=True)
class Settled:
    """The result of `settle_claims`: the ids written, and those left unchanged because their claim was lost."""

    owned: frozenset[str]
    fenced_out: frozenset[str]


@dataclass(frozen=True, slots=True)
class CallKeys:
    """The keys that a task gives to a call by name."""

    ordering: OrderingKey | None = None
    unique: Unique | None = None


class EffectWriter(Protocol):
    """The methods of `EffectStore` that also work across a group of tenants."""

    def materialize(
        self, effects: Sequence[NewEffect], now: datetime, transaction: Transaction | None = None
    ) -> frozenset[str]:
        """Insert effects with creation time `now` and return the new ids. Idempotent.

        These include the ids of the effects' calls that were stored. In a transaction, no call is stored.
        Existing effects are unchanged, in any state. Returns only once every effect is durable on a majority. Raises
        RowsRefusedError if the store permanently rejects some, and TransientError for any other failure, including a
        write concern error: the cursor moves next, and must not pass effects that a failover could roll back (E12).
        """

    def enqueue(
        self,
        tasks: Sequence[NewTask],
        transaction: Transaction | None = None,
        holders: Mapping[str, Holder] | None = None,
        *,
        in_application: bool = False,
        marks: bool = True,
    ) -> Enqueued:
        """Apply the tasks' writes to chords, then insert the tasks.

        Existing ones are unchanged, unless they are taken over, and abort no transaction. Unique calls need a
        transaction, and raise ContentionError if another one uses their key or a worker claims their task. A new task
        whose id is in `holders` is stored as claimed.

        `in_application` means that the application decides how long the transaction lasts, so it locks no ordering key.
        It then `marks` the tasks, so that their claims look for revocations that preceded the commit.
        """

    def merge_staged(
        self, keys: Collection[StagedKey], transaction: Transaction, *, wakes: bool = False
    ) -> MergedCalls:
        """Merge the first staged calls of these unique keys into their tasks, or make them tasks, in their order.

        With `wakes`, change streams announce the new tasks. Raises ContentionError as `enqueue` does.
        """

    def revoke(self, task_ids: Sequence[str], *, terminate: bool = False) -> Sequence[Revoked]:
        """Mark unfinished tasks, and those that a canvas continues, as revoked.

        Waiting ones become due, so that a worker drops them. With `terminate`, the runs of claimed ones are ended.
        """

    def revocation_times(self, effect_ids: Collection[str]) -> Mapping[str, datetime]:
        """Return when the ids of these tasks were last revoked, for those that were."""

    def is_uncommitted(self, task_ids: Collection[str]) -> bool:
        """Return whether an open transaction has stored one of these calls. Up to 1,000 ids and tenants are tried."""

    def claim_due(  # noqa: PLR0913 - each narrows the claim
        self,
        limit: int,
        *,
        worker: str,
        lease: timedelta,
        crowded: bool = False,
        queue: str = "",
        default_queue: str = "",
        reserved: Reservation | None = None,
        suspects: bool = True,
        skipped: Collection[Unrunnable] = (),
        slowed: Collection[WorkKind] = (),
    ) -> Claim:
        """Claim up to `limit` due pending effects of a queue, by rank and then in due order, under a new claim_id.

        The effects under the name `default_queue` and those that are stored without a name are one queue.

        If the oldest was reclaimed, it is claimed by itself, so that one that kills its worker does not always meet the
        same batch (E28). Otherwise the batch is filled from the others. Without `suspects`, those that have
        `expired_twice` are left out, as the `skipped` tasks and the `slowed` work are.

        `crowded` reduces contention between workers: if four times `limit` are due, an eighth of the batch is the
        oldest and the rest is sampled. `Claim.lost` reports contention.

        Undecodable effects are dead-lettered without blocking the rest. If nothing is due, an effect that can never
        become due is searched for and dead-lettered. `Claim.dead_lettered` counts both. A claim whose response was
        lost is recovered before this returns.

        A `reserved` claim has no effect later than CLAIM_ARRIVAL after its reservation.
        """

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        """Extend the leases that the claim still holds to at least `lease` from now. Return the count."""

    def renew_claims(self, held: Collection[Held], lease: timedelta) -> Renewal:
        """Like `renew`, for any number of claims in one command. It leaves out the effects that are locked."""

    def reclaim(self, *, except_worker: str = "", only: Collection[str] | None = None) -> int:
        """Make effects with expired leases pending again, in their due order. Return the count.

        It takes those in `only`, or else up to CLAIM_BATCH, and leaves out any that are locked. A killed worker's
        effects wait for their leases too, because a dead worker cannot be told from a slow one.
        """

    def release(
        self, claim: Claim, effect_ids: Iterable[str], *, had_conflict: bool = False, interrupted: bool | None = None
    ) -> int:
        """Release effects without an outcome, keeping their due order and attempts. Return how many were still held.

        `interrupted` says whether their runs had started, or is None if the caller does not know. It treats locked
        effects as `settle_claims` does.
        """

    def settle_claims(self, claims: Claims, *, had_conflict: bool = False) -> Settled:
        """Write the run records, then the effects. An effect must appear only once.

        On a retry after a lost response, an effect already in its target state under its claim counts as owned. A run
        record overwrites only one from the same or an older claim.

        If an effect is locked, it raises WriteConflictError after a second, or at once if the write `had_conflict`.
        """

    def chord_checks(self, chords: Collection[tuple[str, str]]) -> Mapping[tuple[str, str], ChordCheck]:
        """Read the state of each tenant's chord, unless it has expired. Reads one member of a chord that waits."""

    def end_checks(self, effect_ids: Collection[str]) -> None:
        """Mark the stored checks of chords as done, unless they have been claimed."""

    def settle_in(self, transaction: Transaction, claims: Claims) -> Collection[str]:
        """Like `settle_claims`, in a transaction. Returns the ids of the tasks that have been revoked.

        Raises ClaimLostError if a claim no longer holds its effect. The caller must then abort the transaction.
        """

    def settle_with_calls(
        self,
        transaction: Transaction,
        claims: Claims,
        calls: Sequence[NewTask],
        resumptions: Sequence[Resumption],
        holders: Mapping[str, Holder],
    ) -> Enqueued | None:
        """Settle effects, insert calls and resume callers in one command. Tasks in `holders` are stored as claimed.

        Returns None if an effect was revoked or lost, a call exists or is refused, or a caller has changed. The
        transaction must then be aborted.
        """

    def write_chords(self, tasks: Sequence[NewTask], transaction: Transaction | None) -> None:
        """Apply the writes to chords that these calls carry, if any."""

    def revocations_of(self, tasks: Sequence[NewTask]) -> Mapping[str, datetime]:
        """Return the remembered revocations that `NewTask.is_revoked` needs."""

    def suspended_tasks(self, effect_ids: Collection[str]) -> Mapping[str, SuspendedTask]:
        """Read those of these tasks that are pending with steps, and are not revoked, unique or malformed."""

    def unread_signals(self, effect_ids: Sequence[str]) -> Mapping[str, Sequence[str]]:
        """Return the names of the signals that each of these tasks has ended without reading, if there are any."""

    def unblock(self, effect_ids: Collection[str] = (), announce: Callable[[DueEffect], object] = ...) -> Unblocked:
        """Make the first blocked effect of each free ordering key pending, for up to COMMAND_ROWS changed keys.

        With `effect_ids`, only their keys are checked, so that workers do not repeat each other's checks. `announce`
        receives each effect as soon as it is pending. Staged work is only reported.
        """


class EffectStore(EffectWriter, Protocol):
    """One consistency boundary: effects and run records. Every call may raise TransientError.

    Times are server times. Every write by id filters on effect id, tenant, claim_id and state.
    """

    def store_chunks(self, chunks: Iterable[Chunk], keep: timedelta = CHUNK_CHECK) -> None:
        """Write chunks, which are then kept for at least `keep`. `enqueue` writes those of its calls."""

    def chunks(self, chunk_ids: Sequence[str]) -> Mapping[str, str]:
        """Return the text of each of these chunks that exists."""

    def chord_head(self, chord_id: str) -> ChordHead | None:
        """Read a chord without its members, or return None if it has expired."""

    def chord(self, chord_id: str) -> Chord | None:
        """Read a chord with all its parts from a majority, or return None if it has expired."""

    def record_step(
        self,
        claim: Claim,
        position: int,
        step: StoredStep,
        transaction: Transaction | None = None,
        lease_ends: datetime | None = None,
        *,
        path: PathChange | None = None,
    ) -> None:
        """Write a step of the claim's only task, and reset its attempts. Raises ClaimLostError.

        If the task has been revoked, the step is written too, and the error is a RevokedError.
        """

    def recipient(
        self, task_id: str, transaction: Transaction | None = None, *, signal_id: str = ""
    ) -> Recipient | None:
        """Read a task without its steps and signals, or return None."""

    def deliver(self, recipient: Recipient, signal: Signal) -> bool:
        """Store a signal, and make the task due if it waits for that.

        Returns False, with nothing written, if the task has ended or has received something since it was read.
        """

    def caller(self, task_id: str) -> Caller | None:
        """Read a task with its steps and signals, or return None."""

    def end_call(
        self,
        caller: Caller,
        position: int,
        step: StoredStep,
        transaction: Transaction | None = None,
        *,
        idle: bool = False,
    ) -> bool:
        """Like `deliver`, for a call that has ended. With `idle`, the task must not have run since it was read."""

    def estimated_now(self) -> datetime:
        """Return the server time, up to one round trip early."""

    def relatives(
        self, task_ids: Sequence[str], transaction: Transaction | None = None, *, with_message: bool = False
    ) -> Sequence[StoredEffect]:
        """Return tasks' names, and the stored fields that link them to their chords, calls and replacements."""

    def rerun(
        self,
        transaction: Transaction,
        effect_ids: Sequence[str],
        replaced_ids: Sequence[str],
        cause: TransitionValues,
        receipts: Mapping[str, str] | None = None,
    ) -> None:
        """Make tasks that have ended due again, and let replaced ones wait for their ids to be taken over again.

        `receipts` has a new value of RECEIPTS_OF for some of the tasks, by effect id.
        """

    def end_replaced(self, task_ids: Sequence[str]) -> Sequence[str]:
        """End those of these replaced tasks whose canvas has no unfinished task, and return their ids."""

    def close_replaced(self, task_ids: Sequence[str]) -> None:
        """Stop waiting for a durable task to take over the ids of those of these tasks that were replaced."""

    def merge_at_once(self, call: NewTask) -> Enqueued | None:
        """Merge a unique call without a transaction, or return None if its key has no task that was never claimed."""

    def newer_call(self, task_id: str, key: str) -> str | None:
        """Return the message of a debounced key's newest later task that has run or soon will, and is not stopped."""

    def without_keys(
        self, names: Collection[str], skipped_ids: Collection[str], spared_workers: Collection[str]
    ) -> Sequence[StoredEffect]:
        """Return these tasks' first calls by name that lack their keys, and that no spared worker has claimed."""

    def give_keys(self, calls: Sequence[tuple[StoredEffect, CallKeys]], spared_workers: Collection[str]) -> None:
        """Make those of these calls that still lack their keys wait for them, in order. This ends their claims."""

    def overtaken(self, calls: Sequence[tuple[StoredEffect, CallKeys]]) -> Sequence[StoredEffect]:
        """Return those calls by name that a later call with the same ordering or debounce key has passed."""

    def count_in_key(self, key: str) -> int:
        """Count the effects that hold an ordering key or wait for it, up to about MAX_SIGNALS."""

    def check(self, effect: NewEffect) -> None:
        """Raise UnstorableRowError if the effect cannot be encoded or is too large. No I/O."""

    def ordered_launches(
        self,
        transaction: Transaction,
        sub_ids: Collection[str],
        keys: Collection[str],
        limit: int,
        *,
        backfill: bool = False,
    ) -> Sequence[Effect]:
        """Return these subscriptions' first ordered launches whose delay has passed, as a claim would read them.

        Blocked ones are found if their key is held by one of those, or is in `keys`. `backfill` selects the launches of
        backfills instead of the live ones.
        """

    def join_claim(self, transaction: Transaction, claim: Claim, effect_ids: Sequence[str]) -> None:
        """Add unfinished launches to a claim, which fences out any other. The transaction must also settle them."""

    def leave_key(self, transaction: Transaction, claim: Claim, effect_id: str, key: str) -> None:
        """Take a claimed effect out of its ordering key, and give that to the next one. Raises ClaimLostError.

        The effect must belong to a backfill, and the transaction must also settle it.
        """

    def key_holder(self, key: str) -> StoredEffect | None:
        """Return the id and state of the effect that holds an ordering key."""

    def has_earlier(self, key: str, sub_id: str, seq: int) -> bool:
        """Return whether a subscription's launch for an event before `seq` holds an ordering key, or waits for it."""

    def hold_limiter(self, key: str, length: timedelta, by: str) -> None:
        """Let a limiter grant nothing for this long, unless it is held for longer."""

    def remaining_hold(self, key: str) -> timedelta:
        """Return for how much longer `hold_limiter` holds a limiter, or zero."""

    def mark_shutdown(self, worker: str) -> None:
        """Record that a worker was asked to stop, so that reclaiming its effects uses no attempt.

        The effects themselves are not written, because that would abort their transactions.
        """

    def finished_runs(self, effect_ids: Iterable[str]) -> frozenset[str]:
        """Return the ids that have a successful run record."""

    def mark_consumed(self, transaction: Transaction, claim: Claim, effect_id: str) -> None:
        """Mark the effect's labels as consumed, in the transaction that removes them.

        Raises ClaimLostError if the claim no longer holds the effect. The caller must then abort the transaction.
        """

    def stored(self, effect_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, StoredEffect]:
        """Return the effects with these ids, omitting missing ones."""

    def next_in_queue(self, queue: str, limit: int, default_queue: str = "") -> Sequence[str]:
        """Return the ids of the first due effects of a stored queue, in the order of their claims."""

    def pause_due(self, sub_ids: Collection[str], limit: int) -> int:
        """Pause these subscriptions' effects among the first `limit` that are due. Return the count.

        Claiming a paused subscription's effects batch by batch would delay those behind them. Claimed effects are left
        to their workers.
        """

    def resume(self, sub_id: str, limit: int, but: Collection[Scope] = (), default_queue: str = "") -> int:
        """Make up to `limit` paused effects of a subscription pending, oldest due first. Return the count.

        Effects that the pauses in `but` select stay paused, given the name of the default queue. The others keep their
        due order. 0 means that none remain, even with concurrent callers.
        """
