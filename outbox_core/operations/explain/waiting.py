"""Find what keeps a task waiting: a pause, its ordering key, a limit or the workers. Each text has its remedy.

A reason also has what a page needs in order to link to its cause. For a due task, the texts say which limits, tenant
and keys it waits for, until when, and which command changes that. The calls and keys that are ahead of it are counted
with bounded reads.
"""

from __future__ import annotations

import math
import re
import shlex
from datetime import timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple, Self

from outbox_core.common.ids import LIBRARY_PREFIXES, split_key
from outbox_core.engine.limits.charges import Key, charge_for, cost_of
from outbox_core.engine.limits.limiters import TENANT_LIMIT
from outbox_core.engine.limits.quotas import capacity_of, control_keys
from outbox_core.engine.limits.survey import Source
from outbox_core.engine.model.effect import PROJECTION
from outbox_core.engine.model.flow import LAUNCH_KEYS
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import default_queue
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.operations.explain.history import STAGED_WAIT, moment, span
from outbox_core.operations.health.store.write_probe import MongoWriteProbe, advice_on_workers
from outbox_core.operations.limits.reading import OF_TASK, shared_keys
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
from outbox_core.operations.masking import charges_for_display, quoted_key
from outbox_core.operations.tasks.pausing import pause_sentence, resume_command
from outbox_core.tasks.display import similar_names
from outbox_core.tasks.states import task_state
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.explain.context import AppliedLimit, ExplainContext

_UNLISTED = "workers without the privilege to report are not listed"

_MAX_LISTED = 5
_LONGEST_WAIT_S = 3_650 * 86_400
_CONCURRENCY = re.compile(r"concurrency=(\d{1,9})")

MAX_AHEAD = 1_000
_KEY_READS = 20
_CALLS_PER_READ = 50
"""Each read begins after the last key of the previous one, so it skips the rest of that key's backlog."""


class Cause(NamedTuple):
    """A pause, a limit or a task. `page` and `query` say where Flower shows it."""

    noun: str
    page: str
    query: Mapping[str, str]


class Reason(str):  # noqa: SLOT000 - a subclass of str cannot have slots with values
    """A reason for a wait. One that is made from another keeps its `cause`."""

    cause: Cause | None

    def __new__(cls, text: str, cause: Cause | None = None) -> Self:
        """Attach a cause to a text."""
        reason = super().__new__(cls, text)
        reason.cause = cause or getattr(text, "cause", None)
        return reason


class Fault(Reason):
    """A reason for a wait that will not end by itself."""


class Unhindered(Reason):
    """The reason for the wait of a due task that nothing but its turn is known to hold back."""


def obstacles(context: ExplainContext, effect: StoredEffect) -> list[str]:
    """Return what keeps a task from starting now, or will when it is due."""
    state = effect.state
    if state not in (State.PENDING, State.PAUSED, State.BLOCKED):
        return []
    found = list(_pauses(context, effect))
    if effect.staged_key:
        found.append(STAGED_WAIT)
    elif state == State.BLOCKED:
        found.append(_ordering(context, effect))
    due = effect.not_before
    is_due = state == State.PENDING and due is not None and due <= context.now
    if is_due and not found:
        found += limit_waits(context, effect)
    if (is_due or context.workers) and (missing := _missing_worker(context, effect)):
        found.append(Fault(missing))
    if is_due and not found:
        found += _turn(context, effect)
    return found


def _pauses(context: ExplainContext, effect: StoredEffect) -> Iterator[str]:
    pauses = context.task_pauses(effect.name, effect.queue, effect.origin_sub_id or effect.sub_id)
    pauses = [pause for pause in pauses if pause.scope.kind is PauseKind.TENANT or not effect.is_revoked]
    for pause in pauses:
        text = pause_sentence(pause)
        cause = Cause("pause", "pauses", {"id": pause.scope.key})
        if pause.until:
            yield Reason(f"{text}; that ends at {moment(pause.until)}, or with `{resume_command(pause.scope)}`", cause)
        else:
            yield Fault(f"{text}; lift the pause with `{resume_command(pause.scope)}`", cause)
    if effect.state != State.PAUSED or pauses:
        return
    if context.pauses.may_match_unknown_name(effect.tenant_id, effect.name):
        unknown = "no worker has reported its full name, which a paused pattern may match"
        yield Reason(f"{unknown}; see `outbox tasks paused`", Cause("pause", "pauses", {}))
    else:
        yield "no pause holds it any more, so a worker will resume it"


def _ordering(context: ExplainContext, effect: StoredEffect) -> str:
    if effect.ordering_key.startswith(LAUNCH_KEYS):
        return "it keeps the order of its subscription's events, so a worker takes the earlier ones first"
    key = f"its ordering key {effect.given_ordering_key!r}"
    holder = context.store.effects.key_holder(effect.ordering_key)
    if holder is None:
        return f"{key} is free, and a worker will pass it to the first task that waits for it"
    holder = context.store.part(MongoAdministeredEffects).stored([holder.effect_id]).get(holder.effect_id, holder)
    task_id = split_key(holder.effect_id)[-1]
    cause = Cause("task", "effect", {"id": holder.effect_id})
    if holder.state == State.FAILED:
        return Fault(f"{key} is blocked by the failed task {task_id}; retry or cancel that task", cause)
    state = task_state(holder, context.now)
    return Reason(f"{key} is blocked by task {task_id}, which is {state} and must finish first", cause)


def _missing_worker(context: ExplainContext, effect: StoredEffect) -> str:
    """Describe the lack of a live worker that consumes the task's queue and has its code."""
    if context.workers is None or context.deployment is None:
        return ""
    probe = context.deployment.part(MongoWriteProbe)
    queue = effect.queue.label(context.only_default_queue)
    live = [worker for worker in context.workers if worker.alive]
    start = f"start one with `celery worker{f' -Q {queue}' if queue else ''}`"
    if not context.workers:
        return advice_on_workers(probe, start, problem=f"no worker has reported ({_UNLISTED})")
    if not live:
        last = max(context.workers, key=lambda worker: worker.seen_at)
        ago = f"{'stopped' if last.stopped else 'was last seen'} {span(context.now - last.seen_at)} ago"
        return advice_on_workers(probe, start, problem=f"no worker is running: {last.name} {ago} ({_UNLISTED})")
    consumers = [worker for worker in live if worker.consumes(queue)]
    if not consumers:
        consumed = listed(name for worker in live for name in worker.queues)
        others = f"they consume {consumed}" if consumed else "each is shutting down or has no queue"
        which = f"its queue {queue}" if queue else f"the default queue, {live[0].default_queue}"
        return advice_on_workers(probe, start, problem=f"no live worker consumes {which}; {others}")
    return "" if effect.is_revoked or _able(consumers, effect) else _missing_code(effect, consumers, live)


def _able(workers: Iterable[Worker], effect: StoredEffect) -> list[Worker]:
    name = effect.name
    queue = effect.queue.name
    consumers = [worker for worker in workers if worker.alive and worker.consumes(queue)]
    if name.startswith(LIBRARY_PREFIXES) or effect.kind == PROJECTION:
        return consumers
    version = effect.version
    if not version and effect.queue.version:  # It is left to the newest workers.
        version = max((number for worker in consumers for number in worker.versions.get(name, ())), default=0)
    return [worker for worker in consumers if worker.has_code(name, version)]


def _missing_code(effect: StoredEffect, consumers: Sequence[Worker], live: Sequence[Worker]) -> str:
    name = effect.name
    if any(name in worker.tasks for worker in consumers):
        remedy = "start a worker that lists it in `versions`, or cancel the task"
        return f"no live worker of its queue has version {effect.version} of {name}; {remedy}"
    if elsewhere := listed(worker.name for worker in live if name in worker.tasks):
        return f"no worker of its queue has the durable task {name}; add the queue to {elsewhere}, or deploy the task"
    near = similar_names(name, {task for worker in live for task in worker.tasks})
    suggestion = f" (did you mean {near[0]}?)" if near else ""
    remedy = "import it in a worker, make it durable there, and restart that worker"
    return f"no live worker has a durable task named {name}{suggestion}; {remedy}"


def _turn(context: ExplainContext, effect: StoredEffect) -> list[str]:
    """Describe the wait of a due task that nothing else holds back."""
    turn = key_turn(context, effect)
    ahead = turn.text if turn else ahead_text(_count_ahead(context, effect))
    if context.workers is None:
        queue = effect.queue.label(context.only_default_queue)
        denied = "; to see the workers, run `outbox schema --roles`" if context.deployment else ""
        return [f"waiting for a worker{f' of queue {queue}' if queue else ''}; {ahead}{denied}"]
    able = _able(context.workers, effect)
    if able and all(worker.running >= worker.concurrency for worker in able):
        processes = sum(worker.concurrency for worker in able)
        names = listed(worker.name for worker in able)
        busy = f"the only process of {names} is" if processes == 1 else f"all {processes} processes of {names} are"
        return [f"{busy} busy; {ahead}; wait, add a worker or raise --concurrency"]
    reasons = waits_behind_others(context, effect) or [f"a worker should take it shortly; {ahead}"]
    return list(map(Unhindered, reasons))


def _count_ahead(context: ExplainContext, effect: StoredEffect) -> int:
    """Count within the tenant, because tenants take turns."""
    line = context.store.effects.next_in_queue(str(effect.queue), MAX_AHEAD, context.only_default_queue)
    return line.index(effect.effect_id) if effect.effect_id in line else len(line)


class _Wait(NamedTuple):
    seconds: float
    """The least time until the limit allows the task, or 0 if that is unknown."""
    is_binding: bool
    """Whether the limit would not allow the task now, even after the calls that are ahead of it."""
    text: str


class _Permits(NamedTuple):
    held: list[str]
    """The effects whose permits have not ended."""
    free: float


def limit_waits(context: ExplainContext, effect: StoredEffect) -> Iterator[str]:
    """Yield a sentence for each limit that a due task waits for, longest wait first, unless all of them are unused."""
    limits = context.limits_of(effect)
    uses = [limit_use(context, limit) for limit in limits]
    if any(uses):
        yield from _waits(context, effect, limits, uses)
    slots = context.store.part(MongoAdministeredEffects).limiter(TENANT_LIMIT)
    if slots is not None and (holders := _holders_if_full(context, slots)):
        yield f"all slots of its tenant are in use by {holders}; wait, or raise OUTBOX_TENANT_SLOTS"


def waits_behind_others(context: ExplainContext, effect: StoredEffect) -> list[str]:
    """Describe each limit that is open at this instant, but that the calls ahead of a task will use up."""
    limits = context.limits_of(effect)
    return _waits(context, effect, limits, [""] * len(limits))


def _waits(
    context: ExplainContext, effect: StoredEffect, limits: Sequence[AppliedLimit], uses: Sequence[str]
) -> list[str]:
    turn = key_turn(context, effect) if any(not limit.digest for limit in limits) else None
    waits = [_wait(context, effect, limits, limit, use, turn) for limit, use in zip(limits, uses, strict=True)]
    binding = [wait for wait in waits if wait.is_binding]
    used = [wait for wait, use in zip(waits, uses, strict=True) if use]
    return [wait.text for wait in sorted(binding or used, key=lambda wait: -wait.seconds)]


def _wait(
    context: ExplainContext,
    effect: StoredEffect,
    limits: Sequence[AppliedLimit],
    limit: AppliedLimit,
    use: str,
    turn: Place | None,
) -> _Wait:
    limiter = limit.limiter
    if turn and not limit.digest:
        ahead = []
        place = turn
    else:
        ahead = calls_ahead(context, effect, limit.quota)
        place = Place(len(ahead), key_ahead_text(len(ahead)) if limit.digest else ahead_text(len(ahead)))
    wait_s = limiter.wait_s
    saved = capacity_of(limiter.rate, limiter.burst) - limiter.owed_now if limiter.rate else math.inf
    may_overtake = any(other.digest for other in limits if other is not limit)  # Those ahead may wait for their keys.
    if limiter.rate and not may_overtake:
        cost_ahead = sum(cost_of([call.charges], limit.quota.key) for call in ahead)
        wait_s = max(wait_s, (cost_ahead + 1 - saved) / limiter.rate)
    start = "after those" if place.ahead else "when a call ends"
    if wait_s > 0:
        start = f"at {moment(limiter.now + timedelta(seconds=min(wait_s, _LONGEST_WAIT_S)))} at the earliest"
    key = _key_of(effect, limit)
    use = use or "and the calls ahead of it will use that up"
    remedy = _remedy(context, effect, limit, key)
    text = Reason(f"{_subject(limit, key)}, {use}; {place.text}; it may start {start}; {remedy}", remedy.cause)
    room = min(saved if may_overtake or place is turn else math.inf, _permits(context, limiter).free)
    return _Wait(wait_s, wait_s > 0 or place.ahead + 1 > room, text)


def _key_of(effect: StoredEffect, limit: AppliedLimit) -> str:
    """Return the task's key under a limit as it may be shown."""
    return next((one.key or "" for one in charges_for_display(effect) if one.limit == limit.quota.name), "")


def _subject(limit: AppliedLimit, key: str) -> str:
    quota = limit.quota
    text = f"it shares the limit {quota.name}," if quota.is_shared else "it is limited to"
    text = f"{text} {limit.limiter.limits}"
    keys = control_keys(quota.limiter_key(limit.tenant_id, limit.digest))
    if overrides := [limit.controls.overrides[one] for one in keys[1:] if one in limit.controls.overrides]:
        text += f" (overridden by {overrides[-1].by}: {overrides[-1].why})"
    return f"{text}; its key is {quoted_key(key)}" if limit.digest else text


def _remedy(context: ExplainContext, effect: StoredEffect, limit: AppliedLimit, key: str) -> Reason:
    """Name the command for only this tenant and key, unless a wider hold must be released."""
    quota = limit.quota
    tenant_id = limit.tenant_id if quota.per_tenant else ""
    scopes = [("", ""), (tenant_id, ""), (tenant_id, limit.digest)]
    verb = "set"
    if limit.limiter.held_until > limit.limiter.now:
        verb = "release"
        scopes = [max(scopes, key=lambda scope: limit.controls.hold(quota, *scope).until)]
    tenant_id, digest = scopes[-1]
    query = {"name": _name_in_commands(context, limit), "tenant": tenant_id}
    words = ["outbox", "limits", verb, query["name"], *(["--tenant", tenant_id] if tenant_id else [])]
    cause = Cause("limit", "limit", {**query, "key_digest": digest})
    if digest and _can_be_typed(key, digest):
        words += ["--key", key]
    elif digest and charge_for(effect.charges, quota.key).key == Key(key, digest):
        words += ["--key-digest", digest]
    elif digest:  # A digest reveals a short secret.
        return Reason(
            f"`{shlex.join(words)} --key KEY`, with the hidden key, changes that", cause._replace(query=query)
        )
    return Reason(f"`{shlex.join(words)}` changes that", cause)


def _name_in_commands(context: ExplainContext, limit: AppliedLimit) -> str:
    """A task's own limit needs a prefix if a `Limit` has the same name."""
    quota = limit.quota
    has_namesake = any(one.key in shared_keys(quota.name) for quotas in context.quotas.values() for one in quotas)
    return OF_TASK + quota.name if not quota.is_shared and has_namesake else quota.name


def _can_be_typed(key: str, digest: str) -> bool:
    """Return whether a shown key is whole, and would be copied unchanged from a table or a page."""
    is_plain = key.isprintable() and "`" not in key and "  " not in key
    return is_plain and Key.of(key).digest == digest


def limit_use(context: ExplainContext, limit: AppliedLimit) -> str:
    """Describe how a limit is used up, or return "" if it is not."""
    limiter = limit.limiter
    if limiter.held_until > limiter.now:
        return f"held until {moment(limiter.held_until)} by {limit.held_by}"
    if holders := _holders_if_full(context, limiter, is_lasting=limit.quota.is_lasting):
        return f"in use by {holders}"
    if not limiter.owed_now:
        return ""
    text = f"and the next start is in {span(timedelta(seconds=limiter.wait_s))}"
    is_in_debt = limiter.owed_now >= capacity_of(limiter.rate, limiter.burst) + 1
    return f"{text}, because a cost of {limiter.owed_now:,.0f} is still owed" if is_in_debt else text


def _permits(context: ExplainContext, limiter: Limiter) -> _Permits:
    concurrency = _CONCURRENCY.search(limiter.limits)
    if concurrency is None or context.deployment is None:
        return _Permits([], math.inf)
    rows = {row["_id"]: row for row in context.deployment.limiters.permitted(limiter)}
    held = [one.effect_id for one in limiter.permits if not one.has_ended(rows.get(one.effect_id), limiter.now)]
    return _Permits(held, int(concurrency[1]) - len(held))


def _holders_if_full(context: ExplainContext, limiter: Limiter, *, is_lasting: bool = False) -> str:
    """Name the tasks that hold a limiter's permits, if none is free. Those of other tenants are only counted."""
    held, free = _permits(context, limiter)
    if free > 0:
        return ""
    own = [key for key in held if split_key(key)[0] == context.store.tenant_id]
    names = [key.rpartition("|#task|")[2] for key in own]
    others = [f"{len(held) - len(own)} of other tenants"] if len(own) < len(held) else []
    text = " and ".join(filter(None, [listed(names), *others]))
    return f"{len(held):,} {'call' if len(held) == 1 else 'calls'} in progress ({text})" if is_lasting else text


def listed(names: Iterable[str]) -> str:
    """List the first few of these names."""
    distinct = sorted(set(names))
    more = f" and {len(distinct) - _MAX_LISTED} more" if len(distinct) > _MAX_LISTED else ""
    return ", ".join(distinct[:_MAX_LISTED]) + more


class Place(NamedTuple):
    """How many calls may start before a task, and that in words."""

    ahead: int
    text: str


def calls_ahead(context: ExplainContext, effect: StoredEffect, quota: Quota) -> list[StoredEffect]:
    """Return the earlier calls of a task that wait for the same limiter."""
    if context.deployment is None:
        return []
    calls = context.deployment.part(MongoLimitedCalls).competing(
        effect, quota, context.now, MAX_AHEAD, _default(context)
    )

    def order(call: StoredEffect) -> tuple[object, ...]:
        return call.rank, call.not_before

    return list(takewhile(lambda call: call.effect_id != effect.effect_id and order(call) <= order(effect), calls))


def key_turn(context: ExplainContext, effect: StoredEffect) -> Place | None:
    """Return a task's place if other keys of its tenant take turns with its key. Only workers know whose is next."""
    quota = next((one for one in context.quotas.get(effect.queue.key, ()) if one.per_key), None)
    if quota is None or context.deployment is None or not quota.digest_in(effect.charges):
        return None
    calls, is_complete = _of_each_key(context, context.deployment, effect, quota)
    rivals = [call for call in calls if call.tenant_id == effect.tenant_id and call.rank <= effect.rank]
    keys = len({quota.digest_in(call.charges) for call in rivals} - {quota.digest_in(effect.charges)})
    if not keys:
        return None
    own = len(calls_ahead(context, effect, quota))
    amount = f"{'' if is_complete else 'at least '}{keys:,} other {'key takes' if keys == 1 else 'keys take'}"
    return Place(keys + own, f"{amount} turns with its key, and may be ahead of it; {key_ahead_text(own)}")


def _of_each_key(
    context: ExplainContext, store: Store, effect: StoredEffect, quota: Quota
) -> tuple[list[StoredEffect], bool]:
    """Return some due calls of each key that is not known to be full, and whether all those keys were read."""
    queue = str(effect.queue.unparked.named(_default(context)))
    lines = store.part(MongoLimitedCalls).due_lines(str(StoredQueue.parse(queue).parked), context.now, MAX_AHEAD)
    calls = [line.call for line in lines]
    source = Source(queue, _default(context))
    after = ""
    for _ in range(_KEY_READS):
        rows = store.surveys.of_later_keys(source, effect.tenant_id, quota.key, after, _CALLS_PER_READ, context.now)
        if not rows:
            return calls, len(lines) < MAX_AHEAD
        calls += map(StoredEffect, rows)
        after = quota.digest_in(calls[-1].charges)
    return calls, False


def _default(context: ExplainContext) -> str:
    return context.only_default_queue or default_queue(context.workers or ())


def ahead_text(count: int) -> str:
    """Say how many of its tenant's tasks are ahead of a task."""
    if not count:
        return "it is its tenant's next task"
    return f"{_amount(count)} of its tenant's tasks {'is' if count == 1 else 'are'} ahead of it"


def key_ahead_text(count: int) -> str:
    """Say how many calls with its key are ahead of a task."""
    if not count:
        return "it is the next call with that key"
    return f"{_amount(count)} {'call with that key is' if count == 1 else 'calls with that key are'} ahead of it"


def _amount(count: int) -> str:
    return f"at least {count:,}" if count == MAX_AHEAD else str(count)
