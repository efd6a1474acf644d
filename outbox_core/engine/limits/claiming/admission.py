"""Claim from a stored queue within its concurrency and rate limits. Such a claim is called an admission.

Suppose that the task `ask` has two limits: "model" allows ten runs at once, and "users" one start an hour for each
user. "model" is a *whole* limit, because all calls share its limiter, or document. "users" has a limiter for each key.
Ann has had her start, so her key is full. Her next call is due, and then one of Bob's. The claim sends these commands:

1. Read the limiter of "model", which every call needs, together with some due calls. See `Admission._read`.
2. Read the limiters of those calls' keys, Ann's and Bob's. Without a command, choose the calls that all their limiters
   allow. That is only Bob's.
3. Take a permit from "model" for Bob's call.
4. Take one from Bob's limiter. If another worker had filled it meanwhile, the first permit would be given back.
5. Claim Bob's call.
6. Create a *line* for Ann's key. That is a waiting list, whose document says when the key will have room again.
7. Park Ann's call in that line, where it hides no other user's call. It holds no permit of "model" while it waits.
8. Read Ann's limiter again, because an operator could have raised her limit before the line existed.

The result has Bob's claim, and says when to claim again. If "model" were full too, steps 3 to 5 would be left out.
Bob's call would stay in the queue, because a whole limit parks no call, and the end of a run would lead to the next
claim. `attempt.py` has steps 2 to 8, and `parking.py` decides which calls of a full key or tenant are parked.

A worker that dies after step 3 or 4 leaves permits without a claim, and these expire after RESERVED_FOR. If steps 6
to 8 are lost, the next claim repeats them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from outbox_core.engine.limits.claiming import candidates
from outbox_core.engine.limits.claiming.attempt import Admitted, ClaimAttempt
from outbox_core.engine.limits.claiming.reading import Reading
from outbox_core.engine.limits.claiming.rules import ClaimScope, Rules, queue_quotas
from outbox_core.engine.limits.survey import SPARES, Source, SurveyRequest
from outbox_core.engine.limits.turns import LimiterRef
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import PauseKind

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store

WHOLE_QUEUE = ""
"""Given to `is_closed` instead of a tenant's id, it asks whether the queue is closed to every tenant."""

_MAX_STARTS = 32
_MAX_READ_AHEAD = 16
"""With up to this many tenants, the first read of a backlog includes their first effects, which saves a command."""

_FIRST_BESIDE_LINES = 12
"""How many of a tenant's first effects are read while lines supply most calls. They probably have a full key."""

_MAX_PER_LINE = 8
_SPARES_PER_LINE = 2


def is_closed(runtime: EngineRuntime, queue: str, tenant_id: str) -> bool:
    """Return whether this process knows, without a read, that a tenant's effects in a stored queue cannot start soon.

    The cause is a whole limit that is held or has used its rate, a batch that waits, or a missing task. `tenant_id` may
    be WHOLE_QUEUE. A used rate does not close a queue with several limits, because its claims must renew its tickets.
    """
    queue = runtime.named_queue(queue)
    quotas = queue_quotas(runtime, queue)
    controls = runtime.controls
    if controls.is_unknown(queue):
        return True
    closes = controls.is_closed if len(quotas) == 1 else controls.is_held
    return bool(quotas) and (any(map(closes, quotas)) or controls.is_filling(queue, tenant_id))


class Admission:
    """Claims from one stored queue within its limits. If tenants share a limit, it serves all tenants in turn.

    For a task with a `Batch`, a claim gets one batch of each tenant. The batch has one permit, for the effect that
    MongoDB claims last. Until that effect is claimed, the rest of the batch may still look unclaimed, so other workers
    skip the tenant until their next poll.
    """

    def __init__(self, store: Store, runtime: EngineRuntime, queue: str) -> None:
        self.store = store
        self._runtime = runtime
        self._rules = rules = Rules(runtime, queue)
        self._source = Source(rules.queue, runtime.default_queue)
        self._batch = rules.flow.batch
        self._has_due_line = StoredQueue.parse(queue).is_parked
        """Whether the claim was planned because a line is due, whatever its scope."""
        self.scope = rules.scope
        self.queue = rules.planned_queue

    @classmethod
    def of(cls, store: Store, runtime: EngineRuntime, queue: str) -> Self | None:
        """Return an admission for a stored queue, or None if no limit currently applies to it."""
        limited = runtime.limits.tenant_slots or queue_quotas(runtime, queue) or StoredQueue.parse(queue).is_parked
        return cls(store, runtime, queue) if limited else None

    def read_controls(self) -> None:
        """Read the holds and overrides again. A worker does not need this, because its polls refresh them."""
        self._runtime.controls.update(self.store.limiters.controls(), self.store.maintenance.estimated_now())

    def may_succeed(self) -> bool:
        """Return False if it is known that a claim would now be refused."""
        return True

    def read_paused_tenants(self) -> list[str]:
        """Read the ids of the tenants that are paused."""
        scopes = [pause.scope for pause in self.store.pauses.all()]
        return [scope.tenant_id for scope in scopes if scope.kind is PauseKind.TENANT]

    @property
    def group_size(self) -> int:
        """How many tenants' effects one claim reads."""
        return candidates.group_size(self._batch)

    def time_to_start(self, tenant_id: str) -> float:
        """Return the seconds until the holds, the rates, the batch and the turns of other queues allow a start."""
        reading = self._read([tenant_id], 1, ())
        now = reading.now
        waits = [limit.wait_s for limit in reading.common]
        if self._has_due_line:
            waits.append((self.store.lines.wake_times().get(self._rules.queue, now) - now).total_seconds())
        elif self._batch and (due := self.store.surveys.waiting(self._source, [tenant_id], self._batch.size, now)):
            waits.append(self._batch.choose(due, now).wait_s)
        calls = candidates.Finder(self._runtime, reading, (), suspects=True).of_tenants([tenant_id], 1)
        waits.append(min((call.wait_s for call in calls), default=0.0))
        ahead = [other for limit in reading.limits.values() for other in limit.limiter.ahead]
        return max(waits) or min(((other.until - now).total_seconds() for other in ahead), default=0.0)

    def claim(
        self,
        tenant_ids: Sequence[str],
        wanted: int,
        *,
        suspects: bool = True,
        paused: Collection[str] | None = None,
        known: Collection[str] | None = None,
    ) -> Admitted:
        """Claim up to `wanted` effects or batches. A full limit is not asked for a permit.

        - Without `suspects`, it skips the effects that may be killing their workers.
        - If it chooses the tenants, `paused` gives the paused ones, and `known` those that are known to have due
          effects. Each saves a read.
        """
        wanted = min(wanted, _MAX_STARTS)
        reading = self._read(tenant_ids, wanted, sorted(known or ()))
        served_ids = list(tenant_ids if self.scope is ClaimScope.GIVEN_TENANTS else tenant_ids[:1])
        attempt = ClaimAttempt(self.store, self._runtime, reading, served_ids)
        if paused is None:
            paused = self.read_paused_tenants() if attempt.meets_other_tenants else ()
        finder = candidates.Finder(self._runtime, reading, paused, known, suspects=suspects)
        return attempt.claim(finder, wanted, paused)

    @property
    def has_one_limit(self) -> bool:
        """Whether the task or bot has at most one limit."""
        return len(self._rules.own) <= 1

    @property
    def depends_on_ends(self) -> bool:
        """Whether the end of a run can allow a start, by freeing a slot or after reporting its cost."""
        rules = self._rules
        has_concurrency = any(self._runtime.controls.stored.applied(quota).concurrency for quota in rules.quotas)
        return has_concurrency or self._runtime.backlogs[rules.queue].has_concurrency or rules.flow.has_charges

    def _spares(self) -> int:
        return SPARES

    def _read(self, tenant_ids: Sequence[str], wanted: int, known: Sequence[str]) -> Reading:
        """Make the first read. It includes what the last claim's notes suggest that this one will need."""
        rules = self._rules
        backlog = self._runtime.backlogs[rules.queue]
        freed = backlog.take_freed()
        if self.scope is ClaimScope.GIVEN_TENANTS:
            sampled_ids, backlogged = tenant_ids, tenant_ids
            common = [LimiterRef(quota, one) for one in tenant_ids for quota in rules.quotas if not quota.per_key]
            freed = [one for one in freed if one.tenant_id in tenant_ids]
        else:
            sampled_ids, backlogged = None, known if self.scope is ClaimScope.ALL_TENANTS else ()
            common = [LimiterRef(quota, tenant_ids[0]) for quota in rules.quotas if not quota.is_divided]
        if not backlog.had_backlog or self._batch or len(backlogged) > _MAX_READ_AHEAD:
            backlogged = ()
        refs = {ref.key: ref for ref in (*freed, *common)}
        line_keys = [key for key, ref in refs.items() if rules.may_park and ref.quota.is_divided]
        reads_due_lines = self._has_due_line or (self.scope is ClaimScope.ALL_TENANTS and rules.may_park)
        digest = rules.digest if reads_due_lines else ""
        concurrencies = [quota.concurrency for quota in rules.own if quota.concurrency]
        spares = self._spares()
        per_tenant = candidates.calls_per_tenant(wanted, len(backlogged) or 1, spares)
        request = SurveyRequest(
            keys=list(refs),
            tenant_ids=sampled_ids,
            backlogged=backlogged,
            per_tenant=min(per_tenant, _FIRST_BESIDE_LINES) if backlog.had_lines and rules.has_keys else per_tenant,
            spares=spares,
            line_keys=line_keys,
            with_due_lines=reads_due_lines,
            rules=digest if self._has_due_line or (reads_due_lines and backlog.has_outdated_lines) else "",
            per_line=min(wanted, _MAX_PER_LINE, *concurrencies) + _SPARES_PER_LINE,
        )
        reading = Reading(self.store.surveys, self._source, rules, request, refs.values(), common)
        backlog.had_backlog = not reading.is_complete
        backlog.had_lines = any(line.first for line in reading.lines.values())
        backlog.has_outdated_lines = bool(digest) and any(line.rules != digest for line in reading.lines.values())
        return reading
