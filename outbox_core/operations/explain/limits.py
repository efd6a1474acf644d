"""Say which limits, tenant and keys a due task waits for, until when, and which command changes that."""

from __future__ import annotations

import re
import shlex
from datetime import timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import split_key
from outbox_core.engine.limits.charges import Key, charge_for, cost_of
from outbox_core.engine.limits.limiters import TENANT_LIMIT
from outbox_core.engine.limits.quotas import SHARED, capacity_of, control_keys
from outbox_core.engine.model.workers import default_queue
from outbox_core.operations.explain.history import moment, span
from outbox_core.operations.limits.reading import OF_TASK
from outbox_core.operations.masking import charges_for_display, quoted_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.explain.context import AppliedLimit, ExplainContext

MAX_AHEAD = 1_000
_MAX_LISTED = 5
_LONGEST_WAIT_S = 3_650 * 86_400
_CONCURRENCY = re.compile(r"concurrency=(\d{1,9})")


class _Wait(NamedTuple):
    seconds: float
    """The least time until the limit allows the task, or 0 if that is unknown."""
    is_binding: bool
    """Whether the limit would not allow the task now, even after the calls that are ahead of it."""
    text: str


def limit_waits(context: ExplainContext, effect: StoredEffect) -> Iterator[str]:
    """Yield a sentence for each limit that a due task waits for, beginning with the longest wait."""
    limits = context.limits_of(effect)
    waits = [_wait(context, effect, limit, limits, use) for limit in limits if (use := limit_use(context, limit))]
    binding = [wait for wait in waits if wait.is_binding]
    yield from (wait.text for wait in sorted(binding or waits, key=lambda wait: -wait.seconds))
    slots = context.store.effects.limiter(TENANT_LIMIT)
    if slots is not None and (holders := _holders_if_full(context, slots)):
        yield f"all slots of its tenant are in use by {holders}; wait, or raise OUTBOX_TENANT_SLOTS"


def _wait(
    context: ExplainContext, effect: StoredEffect, limit: AppliedLimit, limits: Sequence[AppliedLimit], use: str
) -> _Wait:
    limiter = limit.limiter
    ahead = _calls_ahead(context, effect, limit)
    wait_s = limiter.wait_s
    may_overtake = any(other.digest for other in limits if other is not limit)  # Those ahead may wait for their keys.
    if limiter.rate and not may_overtake:
        cost_ahead = sum(cost_of([call.charges], limit.quota.key) for call in ahead)
        saved = capacity_of(limiter.rate, limiter.burst) - limiter.owed_now
        wait_s = max(wait_s, (cost_ahead + 1 - saved) / limiter.rate)
    start = "after those" if ahead else "when a call ends"
    if wait_s > 0:
        start = f"at {moment(limiter.now + timedelta(seconds=min(wait_s, _LONGEST_WAIT_S)))} at the earliest"
    key = _key_of(effect, limit)
    place = _key_ahead_text(len(ahead)) if limit.digest else ahead_text(len(ahead))
    text = f"{_subject(limit, key)}, {use}; {place}; it may start {start}; {_remedy(context, effect, limit, key)}"
    return _Wait(wait_s, wait_s > 0 or bool(_holders_if_full(context, limiter)), text)


def _calls_ahead(context: ExplainContext, effect: StoredEffect, limit: AppliedLimit) -> list[StoredEffect]:
    if context.deployment is None:
        return []
    default = context.only_default_queue or default_queue(context.workers or ())
    calls = context.deployment.limited_calls.competing(effect, limit.quota, context.now, MAX_AHEAD, default)

    def order(call: StoredEffect) -> tuple[object, ...]:
        return call.rank, call.not_before

    return list(takewhile(lambda call: call.effect_id != effect.effect_id and order(call) <= order(effect), calls))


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


def _remedy(context: ExplainContext, effect: StoredEffect, limit: AppliedLimit, key: str) -> str:
    """Name the command for only this tenant and key, unless a wider hold must be released."""
    quota = limit.quota
    tenant_id = limit.tenant_id if quota.per_tenant else ""
    scopes = [("", ""), (tenant_id, ""), (tenant_id, limit.digest)]
    verb = "set"
    if limit.limiter.held_until > limit.limiter.now:
        verb = "release"
        scopes = [max(scopes, key=lambda scope: limit.controls.hold(quota, *scope).until)]
    tenant_id, digest = scopes[-1]
    words = ["outbox", "limits", verb, _name_in_commands(context, limit)]
    if tenant_id:
        words += ["--tenant", tenant_id]
    if not digest:
        return f"`{shlex.join(words)}` changes that"
    if _can_be_typed(key, digest):
        return f"`{shlex.join([*words, '--key', key])}` changes that"
    if charge_for(effect.charges, quota.key).key == Key(key, digest):
        return f"`{shlex.join([*words, '--key-digest', digest])}` changes that"
    return f"`{shlex.join(words)} --key KEY`, with the hidden key, changes that"  # A digest reveals a short secret.


def _name_in_commands(context: ExplainContext, limit: AppliedLimit) -> str:
    """A task's own limit needs a prefix if a `Limit` has the same name."""
    quota = limit.quota
    has_namesake = any(one.key == SHARED + quota.name for quotas in context.quotas.values() for one in quotas)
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
    if holders := _holders_if_full(context, limiter):
        return f"in use by {holders}"
    if not limiter.owed_now:
        return ""
    text = f"and the next start is in {span(timedelta(seconds=limiter.wait_s))}"
    is_in_debt = limiter.owed_now >= capacity_of(limiter.rate, limiter.burst) + 1
    return f"{text}, because a cost of {limiter.owed_now:,.0f} is still owed" if is_in_debt else text


def _holders_if_full(context: ExplainContext, limiter: Limiter) -> str:
    """Name the tasks that hold a limiter's permits, if none is free. Those of other tenants are only counted."""
    concurrency = _CONCURRENCY.search(limiter.limits)
    if concurrency is None or context.deployment is None:
        return ""
    rows = {row["_id"]: row for row in context.deployment.limiters.permitted(limiter)}
    held = [one.effect_id for one in limiter.permits if not one.has_ended(rows.get(one.effect_id), limiter.now)]
    if len(held) < int(concurrency[1]):
        return ""
    own = [key for key in held if split_key(key)[0] == context.store.tenant_id]
    names = [key.rpartition("|#task|")[2] for key in own]
    others = [f"{len(held) - len(own)} of other tenants"] if len(own) < len(held) else []
    return " and ".join(filter(None, [listed(names), *others]))


def ahead_text(count: int) -> str:
    """Say how many of its tenant's tasks are ahead of a task."""
    if not count:
        return "it is its tenant's next task"
    return f"{_amount(count)} of its tenant's tasks {'is' if count == 1 else 'are'} ahead of it"


def _key_ahead_text(count: int) -> str:
    if not count:
        return "it is the next call with that key"
    return f"{_amount(count)} {'call with that key is' if count == 1 else 'calls with that key are'} ahead of it"


def _amount(count: int) -> str:
    return f"at least {count:,}" if count == MAX_AHEAD else str(count)


def listed(names: Iterable[str]) -> str:
    """List the first few of these names."""
    distinct = sorted(set(names))
    more = f" and {len(distinct) - _MAX_LISTED} more" if len(distinct) > _MAX_LISTED else ""
    return ", ".join(distinct[:_MAX_LISTED]) + more
