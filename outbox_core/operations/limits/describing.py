"""Describe limits for operators, with reads that are bounded however many tenants and keys there are."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import join_key
from outbox_core.engine.limits.charges import Key, charge_for
from outbox_core.engine.limits.limiters import MAX_COUNTED
from outbox_core.engine.limits.quotas import capacity_of, control_keys
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.errors import InvalidInputError
from outbox_core.operations.limits.reading import MAX_HELD, KeyUse, KnownLimits, LimitSetting, LimitStatus, TaskUse
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.limits.targets import Part, Target

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.controls import Controls
    from outbox_core.engine.limits.limiters import Limiter, QueueUse
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

PAGE = 100
BUSIEST = 10
_MAX_STARTING = 10_000
"""The most limiters of one limit whose starts, or whose calls in progress, are added up."""

_LEAST_COUNTED = 1_000
"""The busiest keys share MAX_COUNTED, but each is counted at least this far."""


def describe_all(store: Store, runtime: Runtime, part: Part) -> list[LimitStatus]:
    """Implement `Outbox.limits`."""
    known = KnownLimits(store, runtime)
    return _Describer(store, known, part).describe(known.all(part))


def describe_one(store: Store, runtime: Runtime, name: str, part: Part, after: str) -> LimitStatus:
    """Implement `Outbox.limit`."""
    known = KnownLimits(store, runtime)
    target = known.find(name, part)
    if after and not (str(after).isprintable() and target.is_above(str(after))):
        raise InvalidInputError(f"after: {after!r:.80} is not a value that a page of this limit has returned")
    return _Describer(store, known, part).describe([target], after)[0]


def describe_wait(store: Store, runtime: Runtime, limit: LimitStatus) -> str:
    """Return a limit's `waiting_for`, with the other limits of its waiting tasks for the same tenant."""
    if not limit.waiting:
        return ""
    known = KnownLimits(store, runtime)
    names = {task.name for task in limit.tasks if task.waiting}
    part = Part(limit.setting.tenant_id)
    others = [
        Target(quota, part if quota.per_tenant else Part())
        for quota, _whole in known.all(Part())
        if known.listed_name(quota) != limit.name and names.intersection(known.names_under(quota))
    ]
    return limit.waiting_for(_Describer(store, known, part).describe(others) if others else ())


def current_controls(store: Store, keys: Iterable[str], now: datetime) -> Controls:
    """Read the overrides and the unfinished holds that apply to these limiters."""
    controls = store.limiters.controls_of({above for key in keys for above in control_keys(key)})
    return replace(controls, holds={key: hold for key, hold in controls.holds.items() if hold.until > now})


def debt_of(limiter: Limiter) -> float:
    """Return what a limiter still owes beyond its burst."""
    return max(0.0, limiter.owed_now - capacity_of(limiter.rate, limiter.burst)) if limiter.rate else 0.0


def plain_key(store: Store, known: KnownLimits, target: Target) -> str | None:
    """Return the text of a target's key. If only the digest was given, look for it in an override or a call."""
    quota, part = target
    if part.key is not None or not part.digest:
        return part.key
    if part.digest == Key.of(None).digest:
        return ""
    if texts := store.part(MongoLimitAdmin).key_texts([target.limiter_key]):
        return texts[target.limiter_key]
    names = known.names_under(quota)
    queues = [queue for queue in store.part(MongoLimitAdmin).queues() if StoredQueue.parse(queue).key in names]
    key = charge_for(store.part(MongoLimitAdmin).charges(queues, part.tenant_id, _entry_of(target)), quota.key).key
    return key.text if key else None


class _Busy(NamedTuple):
    target: Target
    running: int
    waiting: int
    has_more: bool = False


class _Below(NamedTuple):
    """The tenants and keys of one target that its description has."""

    listed: Sequence[Target] = ()
    next_after: str | None = None
    held: Sequence[Part] = ()
    busiest: Sequence[_Busy] = ()
    is_sample: bool = False
    in_progress: Mapping[str, int] | None = None
    """Under a lasting limit, the calls in progress of each limiter that was read."""


class _Describer:
    """Describes the same part of several limits. What they all need is read together."""

    def __init__(self, store: Store, known: KnownLimits, part: Part) -> None:
        self._store = store
        self._admin = store.part(MongoLimitAdmin)
        self._known = known
        self._part = part
        self._now = store.maintenance.now()
        self._since = self._now.replace(second=0, microsecond=0) - timedelta(minutes=1)
        self._queues: dict[str, list[str]] = defaultdict(list)
        for queue in self._admin.queues():
            self._queues[StoredQueue.parse(queue).key].append(queue)

    def describe(self, targets: Sequence[Target], after: str = "") -> list[LimitStatus]:
        targets = [_with_key(target, plain_key(self._store, self._known, target)) for target in targets]
        below = [self._below(target, after) for target in targets]
        listed = [target for one in below for target in one.listed]
        busiest = [busy.target for one in below for busy in one.busiest]
        settings = self._settings([*listed, *busiest, *targets])
        starts = self._admin.starts([target.limiter_key for target in targets], self._since)
        return [self._status(*pair, settings, starts) for pair in zip(targets, below, strict=True)]

    def _status(
        self, target: Target, below: _Below, settings: Mapping[str, LimitSetting], starts: Mapping[str, int]
    ) -> LimitStatus:
        quota = target.quota
        tasks = [self._task_use(target, name) for name in self._known.names_under(quota)]
        listed = [settings[one.limiter_key] for one in below.listed]
        starts_below = self._starts_below(target)
        in_progress = below.in_progress
        return LimitStatus(
            name=self._known.listed_name(quota),
            shared=quota.is_shared,
            per_tenant=quota.per_tenant,
            per_key=quota.per_key,
            in_code=quota.text(),
            setting=settings[target.limiter_key],
            tasks=tasks,
            running=sum(task.running for task in tasks),
            waiting=sum(task.waiting for task in tasks),
            started=starts[target.limiter_key] + sum(starts_below),
            started_within_s=round((self._now - self._since).total_seconds()),
            # The starts of a deleted limiter are added only to those of the whole limit.
            started_is_minimum=not target.is_whole or len(starts_below) == _MAX_STARTING,
            held_tenants=sum(not part.digest for part in below.held),
            held_keys=sum(bool(part.digest) for part in below.held),
            tenants=[one for one in listed if not one.key_digest],
            keys=[one for one in listed if one.key_digest],
            next_after=below.next_after,
            busiest=[
                KeyUse(
                    setting=settings[one.limiter_key],
                    running=running,
                    waiting=waiting,
                    has_more=has_more,
                    in_progress=None if in_progress is None else in_progress.get(one.limiter_key, 0),
                )
                for one, running, waiting, has_more in below.busiest
            ],
            busiest_is_sample=below.is_sample,
            in_progress=None if in_progress is None else sum(in_progress.values()),
            in_progress_is_minimum=len(in_progress or ()) == _MAX_STARTING,
        )

    def _starts_below(self, target: Target) -> Sequence[int]:
        return self._admin.starts_below(target.limiter_key, self._since, _MAX_STARTING) if target.is_divided else ()

    def _task_use(self, target: Target, name: str) -> TaskUse:
        uses = self._uses(target, self._queues[name], MAX_COUNTED)
        return TaskUse(name=name, running=sum(use.running for use in uses), waiting=sum(use.waiting for use in uses))

    def _uses(self, target: Target, queues: Iterable[str], limit: int) -> list[QueueUse]:
        """A call that has its lasting permit may be due, but does not wait for that limit."""
        uses = [self._admin.use(queue, target.part.tenant_id, _entry_of(target), self._now, limit) for queue in queues]
        is_lasting = target.quota.is_lasting
        return [
            use if StoredQueue.parse(use.queue).is_entry or not is_lasting else use._replace(waiting=0) for use in uses
        ]

    def _below(self, target: Target, after: str) -> _Below:
        below = _Below()
        if self._known.has_controls(target.quota) and not target.part.digest:
            below = self._controlled(target, after)
        if target.quota.is_lasting:
            below = below._replace(in_progress=self._in_progress(target))
        if target.is_divided:
            busiest, is_sample = self._busiest(target)
            busiest += self._only_in_progress(target, below.in_progress or {}, busiest)
            below = below._replace(busiest=busiest, is_sample=is_sample)
        return below

    def _in_progress(self, target: Target) -> dict[str, int]:
        key = target.limiter_key
        keys = self._admin.with_permits(key, _MAX_STARTING) if target.is_divided else [key]
        counts = self._admin.in_progress(keys, self._now)
        return {key: counts[key] for key in keys}

    def _only_in_progress(self, target: Target, in_progress: Mapping[str, int], listed: Sequence[_Busy]) -> list[_Busy]:
        """Return the tenants or keys that fill the list of the busiest, although none of their calls runs or is due."""
        listed_keys = {busy.target.limiter_key for busy in listed}
        others = Counter({key: count for key, count in in_progress.items() if count and key not in listed_keys})
        targets = [_target_of(target, key) for key, _count in others.most_common(BUSIEST - len(listed))]
        return [_Busy(_with_key(one, plain_key(self._store, self._known, one)), 0, 0) for one in targets]

    def _controlled(self, target: Target, after: str) -> _Below:
        """Return a page of overrides. The first also has some of the tenants and keys that are only held."""
        unmarked = [key for key in self._known.polled.overrides if target.is_above(key) and key > after]
        keys = sorted({*unmarked, *self._admin.overrides_below(target.limiter_key, after, PAGE + 1)})
        page = keys[:PAGE]
        next_after = page[-1] if len(keys) > PAGE else None
        held = self._known.held_below(target, self._now, MAX_HELD)
        if held and not after:
            overridden = self._store.limiters.controls_of(held[:PAGE]).overrides
            page += [key for key in held[:PAGE] if key not in overridden]
        listed = [_target_of(target, key) for key in page]
        return _Below(listed, next_after, list(map(Part.of_limiter, held)))

    def _busiest(self, target: Target) -> tuple[list[_Busy], bool]:
        """Return the tenants or keys with the most calls, and whether they were chosen from a sample."""
        quota = target.quota
        queues = [queue for name in self._known.names_under(quota) for queue in self._queues[name]]
        sample = self._admin.sample(queues, target.part.tenant_id, self._now)
        calls: Counter[Part] = Counter()
        running: Counter[Part] = Counter()
        for call in sample.calls:
            key = charge_for(call.charges, quota.key).key
            part = Part(call.tenant_id if quota.per_tenant else "")
            if quota.per_key and key is None:  # No worker has computed its key yet.
                continue
            if quota.per_key and key:
                part = part._replace(digest=key.digest, key=key.text)
            calls[part] += 1
            running[part] += call.is_running
        top = calls.most_common(BUSIEST)
        busiest = [_Busy(Target(quota, part), running[part], count - running[part]) for part, count in top]
        is_exact = sample.is_complete and not quota.is_lasting
        return busiest if is_exact else self._counted(busiest, queues), not sample.is_complete

    def _counted(self, sampled: Iterable[_Busy], queues: Collection[str]) -> list[_Busy]:
        """Replace the numbers from a sample by counts."""
        counted = []
        limit = MAX_COUNTED
        for target, *_ in sampled:
            uses = self._uses(target, queues, limit)
            waiting = sum(use.waiting for use in uses)
            has_more = any(use.waiting >= limit for use in uses)
            counted.append(_Busy(target, sum(use.running for use in uses), waiting, has_more))
            limit = max(_LEAST_COUNTED, limit - waiting)
        return sorted(counted, key=lambda busy: busy.running + busy.waiting, reverse=True)

    def _settings(self, targets: Sequence[Target]) -> dict[str, LimitSetting]:
        keys = {target.limiter_key for target in targets}
        controls = current_controls(self._store, keys, self._now)
        limiters = self._admin.limiters(keys, self._now)
        texts = dict(self._admin.key_texts([one.limiter_key for one in targets if one.part.digest]))
        texts |= {one.limiter_key: one.part.key for one in targets if one.part.key is not None}
        named = [_with_key(target, texts.get(target.limiter_key)) for target in targets]
        return {target.limiter_key: _setting(target, controls, limiters[target.limiter_key]) for target in named}


def _setting(target: Target, controls: Controls, stored: Limiter) -> LimitSetting:
    quota, part = target
    applied = controls.applied(quota, part.tenant_id, part.digest)
    hold = controls.hold(quota, part.tenant_id, part.digest)
    overrides = [controls.overrides[key] for key in target.control_keys if key in controls.overrides]
    limiter = stored.current(applied, hold)
    if target.is_divided:  # No call is counted in this limiter.
        limiter = replace(limiter, rate=0)
    debt = debt_of(limiter)
    is_held = hold.until > limiter.now
    return LimitSetting(
        tenant_id=part.tenant_id,
        key=part.key,
        key_digest=part.digest,
        text=applied.text(),
        rate_limit=applied.rate_limit,
        burst=applied.burst,
        concurrency=applied.concurrency,
        override=overrides[-1] if overrides else None,
        held_until=hold.until if is_held else None,
        held_by=hold.by if is_held else "",
        debt=debt,
        debt_s=debt / limiter.rate if debt else 0.0,
        next_start_at=limiter.now + timedelta(seconds=limiter.wait_s) if limiter.wait_s else None,
    )


def _target_of(above: Target, key: str) -> Target:
    """Return the target of a limiter, even if the limit is no longer divided in that way."""
    part = Part.of_limiter(key)
    return Target(part.dividing(above.quota) if part.mismatch(above.quota) else above.quota, part)


def _with_key(target: Target, text: str | None) -> Target:
    return target._replace(part=target.part._replace(key=text))


def _entry_of(target: Target) -> str:
    """Return what the calls of a target's key have in LIMIT_KEYS, or "" if it is not a key."""
    return join_key(target.quota.key, target.part.digest) if target.part.digest else ""
