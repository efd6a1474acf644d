"""Store the outcomes of finished jobs, in groups."""

from __future__ import annotations

import logging
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.effects.ending import follow_ons_of_revoked, storing_revoked
from outbox_core.effects.flow import LAUNCH_KEYS, broker_queue, limited_bot
from outbox_core.effects.hints import hint_permit, hint_queue, hint_tasks, hint_unblock, unblock
from outbox_core.effects.outcomes import DropReason, Failed, settlement
from outbox_core.effects.states import RETRY, RETRY_LATER, RETRY_TASK, SUSPEND, State
from outbox_core.errors import ClaimLostError, ContentionError, InvalidInputError, TransientError
from outbox_core.telemetry.context import bound
from outbox_core.telemetry.meters import Count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.job import Job, Stores
    from outbox_core.effects.model import Claim, Effect, NewTask
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.effects.store import EffectWriter
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore
    from outbox_core.telemetry.task_runs import Timing

_log = logging.getLogger("outbox.slice")

_MAX_PER_TRANSACTION = 50


@dataclass(eq=False, slots=True)
class Finished:
    """A job's settlement and follow-on tasks. They need no write if the run's own transaction `committed` them."""

    job: Job
    settlement: Settlement
    follow_ons: Sequence[NewTask]
    committed: bool = False
    written: bool = False
    timing: Timing | None = None


class OutcomeWriter:
    """Writes outcomes under their fences, and counts those that were `settled` and `fenced_out`.

    Only the fence decides whether an outcome is too late, so a write can be retried for any length of time.
    """

    def __init__(
        self, stores: Stores, runtime: Runtime, effects_of: Callable[[Sequence[str]], EffectWriter] | None
    ) -> None:
        self._stores = stores
        self._runtime = runtime
        self._effects_of = effects_of
        self.settled = 0
        self.fenced_out = 0
        self.unblocked_queues: set[str] = set()

    def effects_of(self, jobs: Iterable[Job]) -> EffectWriter:
        """Return a handle for the effects of these jobs' tenants."""
        tenant_ids = list(dict.fromkeys(job.effect.tenant_id for job in jobs))
        if len(tenant_ids) == 1 or self._effects_of is None:
            return self._stores(tenant_ids[0]).effects
        return self._effects_of(tenant_ids)

    def write(self, finished: Sequence[Finished]) -> None:
        """Write the outcomes, and mark each as `written`. Raises TransientError if any could not be."""
        unwritten = [one for one in finished if not one.written]
        plain: dict[str, Finished] = {}
        with_tasks: dict[str, list[Finished]] = defaultdict(list)
        for one in unwritten:
            effect = one.job.effect
            if one.committed:
                self._note_settled(one)
            elif one.follow_ons:
                with_tasks[effect.tenant_id].append(one)
            else:
                if earlier := plain.get(effect.effect_id):  # This worker lost the effect and claimed it again.
                    self._write_plain([earlier])
                plain[effect.effect_id] = one
        try:
            self._write_plain(list(plain.values()))
            self._write_with_tasks(with_tasks.values())
        finally:
            written = [one for one in unwritten if one.written]
            self._pass_on(written)
            self._report_unread(written)

    def _write_plain(self, finished: Sequence[Finished]) -> None:
        if not finished:
            return
        settlements = {one.job: one.settlement for one in finished}
        claims = [
            (claim, {job.effect.effect_id: settlements[job] for job in jobs}) for claim, jobs in by_claim(settlements)
        ]
        owned = self.effects_of(settlements).settle_claims(claims).owned
        for one in finished:
            if one.job.effect.effect_id in owned:
                self._note_settled(one)
            else:
                self._note_fenced_out(one)

    def _write_with_tasks(self, tenants: Iterable[Sequence[Finished]]) -> None:
        """Write each tenant's outcomes in one transaction, or separately if one of them prevents that.

        Follow-on tasks commit with the fenced outcome, so a stale or repeated run adds none, whatever their ids.
        """
        failure = None
        for finished in tenants:
            for start in range(0, len(finished), _MAX_PER_TRANSACTION):
                try:
                    self._commit_or_split(finished[start : start + _MAX_PER_TRANSACTION])
                except TransientError as error:
                    failure = error
                    break
        if failure is not None:
            raise failure

    def _commit_or_split(self, finished: Sequence[Finished]) -> None:
        """Commit the outcomes together. If one of them is refused, commit each by itself."""
        try:
            self._commit(finished)
        except (ClaimLostError, InvalidInputError, ContentionError) as error:
            if len(finished) > 1:
                self._write_with_tasks([one] for one in finished)
            elif isinstance(error, ContentionError):
                raise
            else:
                self._write_refused(finished[0], error)
            return
        for one in finished:
            self._note_settled(one)

    def _write_refused(self, one: Finished, error: Exception) -> None:
        """Settle without the follow-on tasks, because they are invalid or the claim no longer holds the effect.

        In the second case, the write finds out whether an earlier, unclear commit stored the outcome.
        """
        if isinstance(error, InvalidInputError):
            failed = Failed(f"{type(error).__name__}: {error}", definitive=True, error_class=type(error).__name__)
            one.settlement = settlement(one.job.effect, failed, one.job.now(), self._runtime.limits, jitter=1.0)
            one.follow_ons = ()
        self._write_plain([one])

    def _commit(self, finished: Sequence[Finished]) -> None:
        store = self._stores(finished[0].job.effect.tenant_id)
        with store.transactions.begin() as transaction:
            calls: list[NewTask] = []
            for one in finished:
                calls += settle_with(store, self._runtime, transaction, one.job, one.settlement, one.follow_ons)
            # Second, because a replacement takes over the id of the task that it replaces.
            store.effects.enqueue(calls, transaction)
            transaction.commit()

    def _note_settled(self, one: Finished) -> None:
        one.written = True
        self.settled += 1
        self._runtime.meters.settled(one.job.effect, one.settlement, one.timing)
        if one.settlement.edge.target is State.FAILED:
            ending = "was dead-lettered" if one.job.effect.call is None else "has failed, and is kept for a retry"
            _warn(one.job, f"{ending}: {one.settlement.error}")

    def _note_fenced_out(self, one: Finished) -> None:
        one.written = True
        one.follow_ons = ()
        self.note_lost(one.job)

    def note_lost(self, job: Job) -> None:
        """Count and log a job whose claim was lost."""
        self.fenced_out += 1
        self._runtime.meters.count(Count.FENCED_OUT)
        _warn(job, "was claimed by another worker; nothing is written")

    def _pass_on(self, written: Sequence[Finished]) -> None:
        """Announce the work that these outcomes made due, and pass on their ordering keys."""
        runtime = self._runtime
        with_keys: dict[str, list[Effect]] = defaultdict(list)
        with_permits: dict[tuple[str, str], None] = {}
        for one in written:
            effect = one.job.effect
            settled = one.settlement
            if effect.ordering_key or (settled.placement and settled.placement.key):
                with_keys[effect.tenant_id].append(effect)
            if settled.placement and not settled.placement.key:
                hint_queue(runtime.hints, effect.tenant_id, settled.placement.queue)
            elif settled.edge in (RETRY, RETRY_LATER, RETRY_TASK, SUSPEND):
                queue = settled.retry.queue if settled.retry else effect.queue
                hint_queue(runtime.hints, effect.tenant_id, queue, max(0.0, settled.delay.total_seconds()))
            if settled.edge is SUSPEND:  # A signal may have arrived during the run.
                hint_queue(runtime.hints, effect.tenant_id, effect.queue)
            if one.follow_ons:
                hint_tasks(runtime.hints, one.follow_ons, one.job.now())
            if effect.ordering_key and settled.outcome == DropReason.REPLACED:
                hint_unblock(runtime.hints, effect.tenant_id)  # Another effect of its key may carry its flag now.
            if frees_permit(runtime, one.job):
                with_permits[effect.tenant_id, effect.queue] = None
        for tenant_id, queue in with_permits:
            hint_permit(runtime.hints, tenant_id, queue)
        for tenant_id, effects in with_keys.items():
            # An ordered launch has also settled others, and has stored their tasks.
            has_group = any(effect.ordering_key.startswith(LAUNCH_KEYS) for effect in effects)
            effect_ids = [] if has_group else [effect.effect_id for effect in effects]
            self.unblocked_queues |= unblock(self._stores(tenant_id), runtime.hints, effect_ids)

    def _report_unread(self, written: Sequence[Finished]) -> None:
        by_tenant: dict[str, list[str]] = defaultdict(list)
        for one in written:
            effect = one.job.effect
            workflow = effect.call and effect.call.workflow
            may_have_signals = one.job.result.has_steps or (workflow and workflow.received)
            if may_have_signals and one.settlement.edge.target is State.DONE:
                by_tenant[effect.tenant_id].append(effect.event_id)
        for tenant_id, task_ids in by_tenant.items():
            report_unread_signals(self._stores(tenant_id), task_ids)


def settle_with(
    store: TenantStore,
    runtime: Runtime,
    transaction: Transaction,
    job: Job,
    settled: Settlement,
    follow_ons: Sequence[NewTask],
) -> Sequence[NewTask]:
    """Write an outcome in a transaction, and return the calls to store with it. Raises ClaimLostError."""
    effect = job.effect
    is_revoked = store.effects.settle_in(transaction, job.claim, effect.effect_id, settled)
    if not is_revoked or settled.outcome == DropReason.REVOKED:
        return follow_ons
    calls = follow_ons_of_revoked(runtime.entropy, effect, follow_ons)
    if settled.replaced_by:
        queue = broker_queue(effect.queue)
        calls.append(storing_revoked(runtime.entropy, effect.tenant_id, queue, [[effect.event_id, effect.bot_id, ""]]))
    return calls


def report_unread_signals(store: TenantStore, task_ids: Sequence[str]) -> None:
    """Log the signals that these tasks have accepted, and ended without reading."""
    with suppress(TransientError):
        for task_id, names in store.effects.unread_signals(task_ids).items():
            listed = ", ".join(map(repr, dict.fromkeys(names)))
            _log.warning("task %s has ended without reading %d of its signals: %.500s", task_id, len(names), listed)


def frees_permit(runtime: Runtime, job: Job) -> bool:
    """Return whether other effects may be waiting for the job's permit, which is free once its outcome is stored."""
    return bool(limited_bot(job.effect.queue) or runtime.limits.tenant_slots)


def by_claim(jobs: Iterable[Job]) -> list[tuple[Claim, list[Job]]]:
    """Group jobs by the claim that took them."""
    groups: dict[str, list[Job]] = defaultdict(list)
    for job in jobs:
        groups[job.claim_id].append(job)
    return [(group[0].claim_of(tuple(job.effect for job in group)), group) for group in groups.values()]


def _warn(job: Job, text: str) -> None:
    effect = job.effect
    with bound(worker=job.worker, claim_id=job.claim_id, tenant=effect.tenant_id, effect_id=effect.effect_id):
        _log.warning("tenant %s: %s %s", effect.tenant_id, effect.label, text)
