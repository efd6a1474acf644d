"""Say which limits, tenant and keys a due task waits for, until when, and which command changes that."""

from __future__ import annotations

import math
import re
import shlex
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import split_key
from outbox_core.engine.limits.charges import Key, charge_for, cost_of
from outbox_core.engine.limits.limiters import TENANT_LIMIT
from outbox_core.engine.limits.quotas import capacity_of, control_keys
from outbox_core.operations.explain.ahead import Place, ahead_text, calls_ahead, key_ahead_text, key_turn
from outbox_core.operations.explain.history import moment, span
from outbox_core.operations.explain.reasons import Cause, Reason
from outbox_core.operations.limits.reading import OF_TASK, shared_keys
from outbox_core.operations.masking import charges_for_display, quoted_key
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.explain.context import AppliedLimit, ExplainContext

_MAX_LISTED = 5
_LONGEST_WAIT_S = 3_650 * 86_400
_CONCURRENCY = re.compile(r"concurrency=(\d{1,9})")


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
