"""Find the limits that workers have reported, and define their descriptions for operators."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in, task_bot_id
from outbox_core.engine.limits.claiming.rules import awaited_in
from outbox_core.engine.limits.quotas import LASTING, SHARED, Quota, limit_of
from outbox_core.engine.model.stored_queues import ENDPOINT, StoredQueue
from outbox_core.errors import InvalidInputError, LimitNotFoundError
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.limits.targets import Part, Target
from outbox_core.tasks.display import similar_names

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.controls import Controls, Override
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

MAX_HELD = 10_000
"""The most holds of one limit's tenants and keys that are counted."""

_CHECKED_OVERRIDES = 25_000
_LONG_DEBT_S = 60
_ENDPOINT_NAME = re.compile(f"{ENDPOINT}[0-9a-f]{{16}}")
OF_TASK = "task:"
"""Before a name, this selects the limit of that task or bot, even if a `Limit` has the same name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskUse:
    """The running and the due waiting calls of one task or bot. At most 100,000 are counted in each queue."""

    name: str
    running: int
    waiting: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitSetting:
    """What applies to one tenant and key. An empty `tenant_id` or `key_digest` means all. `text` describes the values.

    `key` is the plain key, or None if no call or override has it. `debt` is the cost that is owed beyond the burst,
    which the rate pays in `debt_s` seconds. The rate and the holds allow no start before `next_start_at`.
    """

    tenant_id: str
    text: str
    rate_limit: str | float | None
    burst: int | None
    concurrency: int | None
    override: Override | None
    held_until: datetime | None
    held_by: str
    key: str | None = None
    key_digest: str = ""
    debt: float = 0.0
    debt_s: float = 0.0
    next_start_at: datetime | None = None

    @property
    def key_label(self) -> str:
        """The key in quotes and with escapes, so that it cannot be mistaken for other text, or else its digest."""
        if self.key is None:
            return self.key_digest
        return repr(self.key) if self.key else "'' (None)"

    @property
    def whose(self) -> str:
        """The tenant and the key in words, or "" for a whole limit."""
        tenant = self.tenant_id and f"tenant {self.tenant_id}"
        key = self.key_digest and f"key {self.key_label}"
        return " and ".join(filter(None, [tenant, key]))

    @property
    def debt_text(self) -> str:
        """The debt as a rounded number, or "" if there is none."""
        if self.debt >= 1:
            return f"{self.debt:,.0f}"
        return f"{self.debt:.2g}" if self.debt else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyUse:
    """The running and the due waiting calls of one key or tenant. With `has_more`, not all were counted."""

    setting: LimitSetting
    running: int
    waiting: int
    has_more: bool
    in_progress: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitStatus:
    """A limit and its use. It is `shared` if it is a `Limit`, and otherwise has the name of its task or bot.

    `in_code` describes it without overrides. `started` counts the starts of the last `started_within_s` seconds. With
    `started_is_minimum` there may have been more, as when the limiter of an idle tenant or key has been deleted.

    `tenants` and `keys` have a page of those with an override of their own, and `next_after` selects the next page. The
    first page also has up to 100 that are only held. `held_tenants` and `held_keys` count up to MAX_HELD holds.

    `busiest` has the keys or tenants with the most calls. With `busiest_is_sample`, they were chosen from a sample.

    With `until="finished"`, `in_progress` counts the calls that have a permit, and `waiting` only those that need one.
    For any other limit, it is None. With `in_progress_is_minimum`, not all tenants or keys were counted.
    """

    name: str
    shared: bool
    per_tenant: bool
    in_code: str
    setting: LimitSetting
    tasks: Sequence[TaskUse]
    running: int
    waiting: int
    started: int
    started_within_s: int
    held_tenants: int
    tenants: Sequence[LimitSetting]
    per_key: bool = False
    started_is_minimum: bool = False
    held_keys: int = 0
    keys: Sequence[LimitSetting] = ()
    next_after: str | None = None
    busiest: Sequence[KeyUse] = ()
    busiest_is_sample: bool = False
    in_progress: int | None = None
    in_progress_is_minimum: bool = False

    @property
    def state(self) -> str:
        """Whether it is held, overridden or deep in debt, in a few words."""
        if self.name.startswith(ENDPOINT) and self.setting.held_until:
            return f"held by {self.setting.held_by}"  # An endpoint's name is a digest, so its state names the host.
        is_overridden = any(one.override for one in (self.setting, *self.tenants, *self.keys))
        words = [
            "held" if self.setting.held_until else "",
            _held_text(self.held_tenants, "tenant"),
            _held_text(self.held_keys, "key"),
            "overridden" if is_overridden else "",
            "in debt" if self.setting.debt_s > _LONG_DEBT_S else "",
        ]
        return ", ".join(filter(None, words)) or "active"

    def waiting_for(self, limits: Sequence[LimitStatus]) -> str:
        """Say whether its waiting calls wait for this limit or for one of the other `limits`, or return ""."""
        if not self.waiting:
            return ""
        names = {task.name for task in self.tasks if task.waiting}
        others = [one for one in limits if any(task.waiting and task.name in names for task in one.tasks)]
        causes = [f"this limit: {self.cause}"] if self.cause else []
        causes += [f"the limit {one.name}" for one in others if one.cause and one.name != self.name]
        is_unknown = self.busiest and sum(use.waiting for use in self.busiest) < self.waiting
        return "; ".join(causes) or ("" if is_unknown else "something else, such as a worker; it has room now")

    @property
    def cause(self) -> str:
        """Why it allows no start now, or "". Of its tenants and keys, only the busiest are known."""
        setting = self.setting
        is_divided = (self.per_tenant and not setting.tenant_id) or (self.per_key and not setting.key_digest)
        if setting.held_until or not is_divided:
            return _cause_of(self)
        full = [use for use in self.busiest if use.waiting and _cause_of(use)]
        others = " and others" if len(full) > 1 else ""
        return f"{_cause_of(full[0])} for {full[0].setting.whose}{others}" if full else ""

    @property
    def in_progress_text(self) -> str:
        """The calls in progress as a table shows them, or "" if the limit does not count them."""
        return "" if self.in_progress is None else f"{self.in_progress:,}{'+' * self.in_progress_is_minimum}"

    @property
    def started_text(self) -> str:
        """The recent starts in words."""
        return f"{'at least ' * self.started_is_minimum}{self.started:,} in the last {self.started_within_s} s"


def _cause_of(use: LimitStatus | KeyUse) -> str:
    setting = use.setting
    in_use = use.running if use.in_progress is None else use.in_progress
    if setting.held_until:
        return "it is held"
    if setting.concurrency and in_use >= setting.concurrency:
        return "its concurrency is used up"
    return "its rate is used up" if setting.next_start_at else ""


def _held_text(count: int, noun: str) -> str:
    more = " or more" if count >= MAX_HELD else ""
    return f"{count:,}{more} {noun}{'s' * (count > 1)} held" if count else ""


def declared_quotas(own: Mapping[str, tuple[Quota, ...]], workers: Sequence[Worker]) -> dict[str, tuple[Quota, ...]]:
    """Return each task's and bot's limits as the newest live worker has them, or an earlier one or this process."""
    quotas = dict(own)
    live = [worker for worker in workers if worker.alive]
    for worker in sorted(live or workers, key=lambda worker: worker.started_at):
        for name in worker.tasks:
            quotas.pop(name, None)
        quotas.update(worker.quotas)
    return quotas


def needed_quotas(declared: Mapping[str, tuple[Quota, ...]], queue: str) -> tuple[Quota, ...]:
    """Return the limits that a stored queue's calls need permits of, or else their task's limit without values."""
    name = StoredQueue.parse(queue).key
    return tuple(awaited_in(queue, declared.get(name, ()))) or (Quota(name),)


def shared_keys(name: str) -> tuple[str, str]:
    """Return the keys that a `Limit` with this name has without and with `until`."""
    return SHARED + name, LASTING + name


class KnownLimits:
    """The limits of a deployment, including those that only an override or a hold still names."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        workers = store.workers.all()
        self._store = store
        self._tasks = {*runtime.tasks.keys(), *(name for worker in workers for name in worker.tasks)}
        self._by_task = declared_quotas(runtime.declared_quotas(), workers)
        self._declared = {quota.key: quota for quotas in self._by_task.values() for quota in quotas}

    @cached_property
    def polled(self) -> Controls:
        """The overrides and holds of whole limits, and those of tenants that lack the field `limit`."""
        return self._store.limiters.controls()

    @cached_property
    def controls(self) -> Controls:
        """Those, and as many overrides of each limit's tenants and keys as a check may read."""
        overrides = dict(self.polled.overrides)
        for quota in self._declared.values():
            if quota.is_divided:
                page = self._store.part(MongoLimitAdmin).overrides_below(quota.key, "", _CHECKED_OVERRIDES)
                overrides |= {key: override for key, override in page.items() if override}
        return replace(self.polled, overrides=overrides)

    @cached_property
    def _controlled(self) -> dict[str, Quota]:
        """The limits that have an override or a hold, each divided like the smallest part that was found."""
        divided = self._store.part(MongoLimitAdmin).controlled(self._store.maintenance.estimated_now())
        keys = sorted([*self.polled.overrides, *self.polled.holds, *divided], key=len)
        return {limit_of(key): Part.of_limiter(key).dividing(Quota(limit_of(key))) for key in keys}

    @cached_property
    def _by_key(self) -> dict[str, Quota]:
        return self._controlled | self._declared

    def find(self, name: object, part: Part) -> Target:
        """Return a part of the limit with a name, or of that of the task or bot with it."""
        quota = self._named(str(name))
        if mismatch := part.mismatch(quota):
            raise InvalidInputError(mismatch)
        return Target(quota, part)

    def _named(self, name: str) -> Quota:
        """A durable task may have a limit without values."""
        key = self._shared_key(name)
        if shared := self._declared.get(key) or self._controlled.get(key):
            return shared
        bot_id = task_bot_id(name.removeprefix(OF_TASK))
        if bot_id in self._by_task:
            return self._of_task(bot_id)
        if former := self._controlled.get(bot_id) or self._controlled.get(name):
            return former
        if bot_id in self._tasks and not is_built_in(bot_id):
            return Quota(bot_id)
        if _ENDPOINT_NAME.fullmatch(name):  # Nothing is stored about an endpoint while it is not held.
            return Quota(name)
        near = similar_names(bot_id, {*self._tasks, *self._by_task, *(one.name for one in self._by_key.values())})
        advice = f"did you mean {' or '.join(near)}?" if near else "`outbox limits` lists the known limits"
        raise LimitNotFoundError(f"no limit or durable task named {name!r:.200} is known; {advice}")

    def _shared_key(self, name: str) -> str:
        """If a deploy adds or removes `until`, the name means the limit that the code declares."""
        is_lasting = SHARED + name not in self._declared and LASTING + name in self._by_key
        return (LASTING if is_lasting else SHARED) + name

    def _of_task(self, bot_id: str) -> Quota:
        """Return a task's only limit, or else its own, which comes first and is listed under its name."""
        first, *others = quotas = self._by_task[bot_id]
        if others and first.is_shared:
            names = ", ".join(quota.name for quota in quotas)
            raise InvalidInputError(f"{bot_id} has several limits; name one of them: {names}")
        return first

    def find_to_reset(self, name: object, part: Part) -> Target:
        """Like `find`, but prefer an override that the code no longer uses, so that it can be removed.

        Its task may have a `Limit` now, or its limit may have another `until`, `per_tenant` or `per_key`.
        """
        former = [key for key in shared_keys(str(name)) if key in self._controlled and key not in self._declared]
        key = former[0] if former else self._shared_key(str(name))
        if key not in self._declared and key not in self._controlled:
            key = task_bot_id(str(name).removeprefix(OF_TASK))
        declared = self._declared.get(key)
        if declared is None or part.mismatch(declared):
            unused = Target(part.dividing(Quota(key)), part)
            if unused.limiter_key in self._store.limiters.controls_of([unused.limiter_key]).overrides:
                return unused
        return self.find(name, part)

    def in_code(self) -> list[Quota]:
        """Return the limits of the tasks and bots without overrides. That of a durable task may have no values."""
        return [*self._declared.values(), *map(Quota, self._tasks.difference(self._by_task))]

    def all(self, part: Part) -> list[Target]:
        """Return this part of each limit that has it, by name."""
        found = (quota for quota in self._by_key.values() if not part.mismatch(quota))
        return [Target(quota, part) for quota in sorted(found, key=lambda quota: quota.name)]

    def listed_name(self, quota: Quota) -> str:
        """Return the name that selects a limit."""
        has_namesake = any(key in self._by_key for key in shared_keys(quota.key))
        return OF_TASK + quota.key if has_namesake else quota.name

    def has_controls(self, quota: Quota) -> bool:
        """Return whether a limit, or any of its tenants and keys, has an override or a hold."""
        return quota.key in self._controlled

    def names_under(self, quota: Quota) -> list[str]:
        """Return the tasks and bots that have a limit."""
        if not quota.is_shared:
            return [quota.key]
        return sorted(name for name, quotas in self._by_task.items() if any(one.key == quota.key for one in quotas))

    def held_below(self, target: Target, now: datetime, limit: int) -> list[str]:
        """Return the limiters with about the first `limit` holds of a target's tenants and keys."""
        if target.part.digest:
            return []
        held = self._store.part(MongoLimitAdmin).held_below(target.limiter_key, now, limit)
        return sorted({*held, *filter(target.is_above, self.polled.holds)})
