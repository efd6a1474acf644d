"""Claim from a stored queue within its concurrency and rate limits.

Such a claim is called an admission, and has three steps:

1. Read the limiters and some due effects, in a `Survey`. If no limit allows a start, nothing is claimed.
2. Offer due effects to each limiter, which atomically grants permits for as many as its limit allows.
3. Claim the effects that have received permits, and refund the rate for any that could not be claimed.

A worker that dies between steps 2 and 3 leaves permits without claims, and these expire after RESERVED_FOR.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.common.limits import MAX_COMMAND_ROWS, MAX_SHARED_TENANTS
from outbox_core.engine.limits.limiters import (
    NOT_WAITING,
    TENANT_LIMIT,
    Limiter,
    Survey,
    WaitingQueue,
)
from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.limits.turns import QueueLimit
from outbox_core.engine.model.effect import Reservation
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import limiter_key, task_of
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.batches import Batch
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.handles import EngineStore

ALL_TENANTS = ""
"""Given to `is_closed` instead of a tenant's id, it asks whether the queue is closed to every tenant."""

_MAX_STARTS = 32
_MAX_TENANT_SLOTS = 1_000

_SPARE_OFFERS = 16
"""How many more effects than it wants a request offers, because concurrent requests read the same ones."""


Row: TypeAlias = "Mapping[str, Any]"
Waiting: TypeAlias = "Mapping[str, Sequence[Row]]"
"""The effects of each tenant that has any, in claim order."""


def is_closed(runtime: EngineRuntime, queue: str, tenant_id: str) -> bool:
    """Return whether this process knows, without a read, that a tenant's effects in a stored queue cannot start soon.

    The cause is a hold, a rate, a batch that is still filling, or a missing task. `tenant_id` may be ALL_TENANTS.
    """
    queue = runtime.named_queue(queue)
    quota = runtime.quota(limiter_key(queue))
    controls = runtime.controls
    if controls.is_unknown(queue):
        return True
    return quota is not None and (controls.is_closed(quota, tenant_id) or controls.is_filling(queue, tenant_id))


class Admission:
    """Claims from one stored queue within its limits. Under a limit across tenants, it serves all tenants in turn.

    The number of commands in a claim does not grow with the number of tenants.

    For a task with a `Batch`, a claim gets one batch of each tenant. The batch has one permit, for the effect that
    MongoDB claims last. Until that effect is claimed, the rest of the batch may still look unclaimed, so other workers
    skip the tenant until their next poll.
    """

    def __init__(self, store: EngineStore, runtime: EngineRuntime, queue: str) -> None:
        self.store = store
        self.limits: list[QueueLimit] = []
        """The limiters that the last claim read. They say when to claim again."""
        self.tenant_slots: list[QueueLimit] = []
        """The limiters of TENANT_SLOTS, if that setting applies in addition to a limit of the queue."""
        self._runtime = runtime
        self._queue = runtime.named_queue(queue)
        self._default_queue = runtime.default_queue
        self._quota = runtime.quota(limiter_key(queue))
        self._batch = runtime.flow(task_of(queue)).batch
        self._slots = Quota(
            TENANT_LIMIT, concurrency=min(runtime.limits.tenant_slots, _MAX_TENANT_SLOTS) or None, per_tenant=True
        )
        self._has_two_limits = bool(self._quota and runtime.limits.tenant_slots)

    @classmethod
    def of(cls, store: EngineStore, runtime: EngineRuntime, queue: str) -> Admission | None:
        """Return an admission for a stored queue, or None if no limit currently applies to it."""
        limited = runtime.limits.tenant_slots or runtime.quota(limiter_key(queue))
        return cls(store, runtime, queue) if limited else None

    @property
    def across_tenants(self) -> bool:
        """Whether all tenants share the limit, in which case `claim` chooses the tenants."""
        return self._quota is not None and not self._quota.per_tenant

    def read_controls(self) -> None:
        """Read the holds and overrides again. A worker does not need this, because its polls refresh them."""
        self._runtime.controls.update(self.store.limiters.controls(), self.store.maintenance.estimated_now())

    def read_paused_tenants(self) -> list[str]:
        """Read the ids of the tenants that are paused."""
        scopes = [pause.scope for pause in self.store.pauses.all()]
        return [scope.tenant_id for scope in scopes if scope.kind is PauseKind.TENANT]

    @property
    def group_size(self) -> int:
        """How many tenants' effects one claim reads."""
        return min(MAX_SHARED_TENANTS, MAX_COMMAND_ROWS // self._batch.size) if self._batch else MAX_SHARED_TENANTS

    def time_to_start(self, tenant_id: str) -> float:
        """Return the seconds until the hold, the rate, the batch and the turns of other queues allow a start."""
        _, (limit,) = self._read(self._quota or self._slots, [tenant_id])
        limiter = limit.limiter
        if self._batch and (due := self._read_waiting([limiter], self._batch.size, [tenant_id])):
            filling_s = self._batch.choose(due, limiter.now).wait_s
            if filling_s > limiter.wait_s:
                return filling_s
        reserved_s = [(other.until - limiter.now).total_seconds() for other in limiter.ahead]
        return limiter.wait_s or min(reserved_s, default=0.0)

    def claim(
        self,
        tenant_ids: Sequence[str],
        wanted: int,
        *,
        suspects: bool = True,
        paused: Collection[str] | None = None,
        if_refused: bool = False,
        known: set[str] | None = None,
    ) -> Claim | None:
        """Claim up to `wanted` effects or batches, or return None. A full limit costs no write.

        - Without `suspects`, it skips the effects that may be killing their workers.
        - With `if_refused`, it claims only if the concurrency may have refused an earlier claim.
        - Under a limit across tenants, `paused` gives the paused tenants, and `known` the tenants that are known to
          have due effects. Each saves a read, and `known` is updated in place.
        """
        self.limits = []
        if_refused = if_refused and not self._has_two_limits
        if if_refused and self._batch and not any(map(self._is_limited, tenant_ids)):
            return None
        wanted = min(wanted, _MAX_STARTS)
        survey, limits = self._read(self._quota or self._slots, tenant_ids)
        self.limits = [limit for limit in limits if limit.may_have_refused] if if_refused else limits
        self._note_waits()
        refused = _reservations(self.limits)
        ready = self._choose_ready(wanted)
        if not (ready or refused):
            return None
        if self.across_tenants:
            count = max(1, limits[0].available(wanted))
            waiting = self._of_next_tenants(survey, count, paused, known)
        else:
            candidates = [limit.tenant_id for limit in (*ready, *refused)]
            waiting = self._startable(self._waiting(survey, candidates, wanted))
        self._offer(waiting, suspects=suspects)
        self._update_turns(ready, refused)
        with_offers = [limit for limit in ready if limit.offers]
        chosen = _share(with_offers, wanted)
        return self._claim_permitted(chosen, waiting, wanted)

    def _choose_ready(self, wanted: int) -> list[QueueLimit]:
        """Return up to `wanted` limits that allow a start, and mark any further ones for another claim."""
        ready = [limit for limit in self.limits if limit.available(1)]
        if self._batch:
            ready = [limit for limit in ready if not limit.is_claiming]
        for limit in ready[wanted:]:
            limit.more = True
        return ready[:wanted]

    def _update_turns(self, ready: Sequence[QueueLimit], refused: Mapping[QueueLimit, datetime]) -> None:
        """Reserve a permit where a limit has refused due effects, and give up the turn where nothing can be claimed."""
        waits_until = {limit: until for limit, until in refused.items() if limit.offers}
        for limit in ready:
            if limit.offers:
                continue
            has_reservation = limit.pass_turn()
            if has_reservation:
                waits_until[limit] = NOT_WAITING
        self._store_waits(waits_until)

    def _is_limited(self, tenant_id: str) -> bool:
        return self._quota is not None and self._runtime.controls.stored.applied(self._quota, tenant_id).limits

    def _read(self, quota: Quota, tenant_ids: Sequence[str]) -> tuple[Survey, list[QueueLimit]]:
        owners = tenant_ids if quota.per_tenant else tenant_ids[:1]
        keys = list(map(quota.limiter_key, owners))
        survey = self.store.limiters.survey(
            keys, self._queue, owners if quota.per_tenant else None, self._default_queue
        )
        return survey, [QueueLimit(quota, self._queue, one, survey, self._runtime.controls.stored) for one in owners]

    def _read_waiting(self, limiters: Sequence[Limiter], size: int, tenant_ids: Sequence[str]) -> Sequence[Row]:
        return self.store.limiters.waiting(limiters, self._queue, size, tenant_ids, self._default_queue)

    def _note_waits(self) -> None:
        for limit in self.limits:
            self._runtime.controls.note_wait(limit.key, limit.limiter.now, replace(limit.limiter, ahead=()).rate_wait_s)

    def _store_waits(self, waits: Mapping[QueueLimit, datetime]) -> None:
        stored = {one.key: WaitingQueue(self._queue, one.limiter.last_tenant, until) for one, until in waits.items()}
        if stored:
            with suppress(TransientError):  # Only the order of turns depends on it.
                self.store.limiters.set_waiting(stored)

    # Choosing effects

    def _of_next_tenants(
        self, survey: Survey, count: int, paused: Collection[str] | None, known: set[str] | None
    ) -> Waiting:
        """Return the startable effects of the tenants whose turn is next, after the tenant that was served last.

        Tenants with live work precede those that have only a backfill.
        """
        limiter = self.limits[0].limiter
        if known is None:
            known = set()
            if not survey.is_complete:
                known.update(self.store.limiters.due_tenants(self._queue, limiter.now, self._default_queue))
        elif survey.is_complete:
            known.clear()
        known.update(row["tenant_id"] for row in survey.due)
        if paused is None:
            paused = self.read_paused_tenants()
        candidates = known.difference(paused, self._runtime.controls.filling_tenants(self._queue))
        remaining = sorted(candidates, key=lambda one: (one <= limiter.last_tenant, one))
        chosen = self._of_first_tenants(survey, count, remaining, known)
        has_backfill = any(rows[0].get("rank") == BACKFILL_RANK for rows in chosen.values())
        if not has_backfill or len(remaining) == 1:
            return chosen
        live = self.store.limiters.with_live_work(self._queue, remaining, self._default_queue)
        return self._of_first_tenants(survey, count, [one for one in remaining if one in live], known) or chosen

    def _of_first_tenants(self, survey: Survey, count: int, tenant_ids: Sequence[str], known: set[str]) -> Waiting:
        """Return the startable effects of the first group of tenants that has any. Drops idle tenants from `known`."""
        remaining = list(tenant_ids)
        size = min(count + 1, self.group_size)
        while group := remaining[:size]:
            waiting = self._waiting(survey, group, count)
            known.difference_update(set(group) - waiting.keys())
            if startable := self._startable(waiting):
                return startable
            del remaining[:size]
            size = self.group_size
        return {}

    def _waiting(self, survey: Survey, tenant_ids: Sequence[str], count: int) -> Waiting:
        """Return each tenant's first due effects that have no permit. A complete survey saves the read."""
        limiters = [limit.limiter for limit in self.limits]
        size = self._batch.size + 1 if self._batch else 2 + (2 * count + _SPARE_OFFERS) // len(tenant_ids)
        rows = survey.due if survey.is_complete else self._read_waiting(limiters, size, tenant_ids)
        permitted = {permit.effect_id for limiter in limiters for permit in limiter.permits}
        found = _by_tenant(row for row in rows if row["_id"] not in permitted)
        return {tenant_id: found[tenant_id][:size] for tenant_id in tenant_ids if tenant_id in found}

    def _startable(self, waiting: Waiting) -> Waiting:
        """Return the effects without the batches that wait for more calls, and without any beyond a tenant's slots."""
        if self._batch:
            waiting = self._full_batches(self._batch, waiting)
        if not (waiting and self._has_two_limits):
            return waiting
        _, self.tenant_slots = self._read(self._slots, list(waiting))
        allowed = {limit.key for limit in self.limits if limit.available(1)}
        self._store_waits(_reservations(one for one in self.tenant_slots if self.key(one.tenant_id) in allowed))
        startable = {}
        for slots in self.tenant_slots:
            free = slots.available(_MAX_STARTS)
            if free:
                rows = waiting[slots.tenant_id]
                startable[slots.tenant_id] = rows if self._batch else rows[:free]  # A batch takes one slot.
        return startable

    def _full_batches(self, batch: Batch, waiting: Waiting) -> Waiting:
        """Return the batches that can start, and note how long the others wait."""
        batches = {}
        for tenant_id, due in waiting.items():
            rows = self._full_batch(batch, tenant_id, due)
            if rows:
                batches[tenant_id] = rows
        return batches

    def _full_batch(self, batch: Batch, tenant_id: str, due: Sequence[Row]) -> Sequence[Row]:
        limit = next(one for one in self.limits if one.key == self.key(tenant_id))
        effects, wait_s = batch.choose(due, limit.limiter.now)
        self._runtime.controls.note_filling(self._queue, tenant_id, limit.limiter.now, wait_s)
        if wait_s:
            limit.wait_s = min(limit.wait_s or wait_s, wait_s)
            limit.is_reserved = True
        return () if wait_s else effects

    def _offer(self, waiting: Waiting, *, suspects: bool) -> None:
        """Set each limit's `offers`, the effects that need its permits. Under a shared limiter, tenants alternate."""
        offers = {}
        for tenant_id, rows in waiting.items():
            needing = [max(rows, key=lambda row: str(row["_id"]))] if self._batch else rows
            offers[tenant_id] = [row for row in needing if suspects or not StoredEffect(row).is_suspect]
        for limit in self.limits:
            own = offers.values() if self.across_tenants else [offers.get(limit.tenant_id, [])]
            limit.offers = [row for rows in zip_longest(*own) for row in rows if row]

    # Taking permits

    def _claim_permitted(self, limits: Sequence[QueueLimit], waiting: Waiting, wanted: int) -> Claim | None:
        """Request permits, claim the effects that receive them, and refund the rate of the unused permits."""
        if not limits:
            return None
        runtime = self._runtime
        claim_id = runtime.entropy.token()
        now = limits[0].limiter.now
        rows = self._grant(limits, claim_id, wanted)
        self._note_waits()
        unused = Counter(self.key(row["tenant_id"]) for row in rows)
        if rows and self._has_two_limits:
            by_tenant = _by_tenant(rows)
            for slots in self.tenant_slots:
                slots.offers = by_tenant.get(slots.tenant_id, ())
                slots.count = len(slots.offers)
            rows = self._grant([slots for slots in self.tenant_slots if slots.count], claim_id, wanted)
        tenant_ids = list(_by_tenant(rows))
        if self._batch:
            rows = [row for tenant_id in tenant_ids for row in waiting[tenant_id]]
        claim = None
        if rows:
            reserved = Reservation(claim_id, rows, now, is_batch=bool(self._batch))
            claim = self.store.group(tenant_ids).effects.claim_due(
                len(rows),
                worker=runtime.worker,
                lease=runtime.limits.effect_lease,
                queue=self._queue,
                default_queue=self._default_queue,
                reserved=reserved,
            )
            unused -= Counter(self.key(effect.tenant_id) for effect in claim.effects)
        for limit in limits:
            is_refunded = self.refund(limit.tenant_id, unused[limit.key], now)
            limit.more = claim is not None and (limit.more or is_refunded)
        if claim is None:
            return None
        return replace(claim, more=any(limit.more for limit in self.limits))

    def _grant(self, limits: Sequence[QueueLimit], claim_id: str, wanted: int) -> list[Row]:
        """Request permits from the limiters, and return the offered effects that have received one."""
        requests = {limit.key: limit.request(claim_id, wanted, is_batch=bool(self._batch)) for limit in limits}
        granted = self.store.limiters.grant(requests)
        rows = []
        for limit in limits:
            limit.note(granted[limit.key])
            limit.more = bool(limit.available(1))
            permitted = {permit.effect_id for permit in limit.limiter.permits if permit.claim_id == claim_id}
            rows += [row for row in limit.offers if row["_id"] in permitted]
        return rows

    def refund(self, tenant_id: str, count: int, since: datetime) -> bool:
        """Give back the rate of `count` permits, granted at or after `since`, whose effects will not begin under them.

        Returns False if there was nothing to give back, or the write failed.
        """
        controls = self._runtime.controls
        if not (count and self._quota and controls.stored.applied(self._quota, tenant_id).rate):
            return False
        try:
            self.store.limiters.refund(self.key(tenant_id), count, since)
        except TransientError:
            return False
        controls.note_wait(self.key(tenant_id), since, 0.0)
        return True

    def key(self, tenant_id: str) -> str:
        """Return the key of the limiter of the queue's bot or task, or else of the tenant's slots."""
        return (self._quota or self._slots).limiter_key(tenant_id)


def _reservations(limits: Iterable[QueueLimit]) -> dict[QueueLimit, datetime]:
    """Return the limits that allow no start and should reserve a permit for this queue, and until when."""
    reservations = {}
    for limit in limits:
        if limit.available(1):
            continue
        until = limit.reserve_until()
        if until is not None:
            reservations[limit] = until
    return reservations


def _share(limits: Sequence[QueueLimit], wanted: int) -> Sequence[QueueLimit]:
    """Divide the starts evenly, and return the limits that get any. A reclaimed effect is claimed by itself."""
    for limit in limits:
        limit.more = True
    alone = [limit for limit in limits if any(row.get("runs_alone") for row in limit.offers)]
    turns = [limit for number in range(wanted) for limit in limits if limit.available(len(limit.offers)) > number]
    for limit in alone[:1] or turns[:wanted]:
        limit.count += 1
    return [limit for limit in limits if limit.count]


def _by_tenant(rows: Iterable[Row]) -> Waiting:
    found: dict[str, list[Row]] = {}
    for row in rows:
        found.setdefault(row["tenant_id"], []).append(row)
    return found
