"""Find the limits that workers have reported, and describe their use."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in, split_key, task_bot_id
from outbox_core.engine.limits.quotas import SHARED, Quota
from outbox_core.engine.model.stored_queues import ENDPOINT, limiter_key
from outbox_core.errors import InvalidInputError, LimitNotFoundError
from outbox_core.tasks.display import similar_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.controls import Controls, Override
    from outbox_core.engine.model.workers import Worker
    from outbox_core.feature_runtime import Runtime
    from outbox_core.store import Store

_MAX_TENANTS = 100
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
    """What applies to one tenant or, if `tenant_id` is "", to all. `text` has the values in words."""

    tenant_id: str
    text: str
    rate_limit: str | float | None
    burst: int | None
    concurrency: int | None
    override: Override | None
    held_until: datetime | None
    held_by: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitStatus:
    """A limit and its use. It is `shared` if it is a `Limit`, and otherwise has the name of its task or bot.

    `in_code` describes it without overrides. `started` counts the starts of the last `started_within_s` seconds.
    `tenants` has up to 100 of those with an override or a hold of their own, and `held_tenants` counts the latter.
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

    @property
    def state(self) -> str:
        """Whether it is held or overridden, in a few words."""
        if self.name.startswith(ENDPOINT) and self.setting.held_until:
            return f"held by {self.setting.held_by}"  # An endpoint's name is a digest, so its state names the host.
        held = "held" if self.setting.held_until else ""
        tenants = f"{self.held_tenants:,} tenant{'s' * (self.held_tenants > 1)} held" if self.held_tenants else ""
        is_overridden = any(one.override for one in (self.setting, *self.tenants))
        return ", ".join(filter(None, [held, tenants, "overridden" if is_overridden else ""])) or "active"


def declared_quotas(own: Mapping[str, tuple[Quota, ...]], workers: Sequence[Worker]) -> dict[str, tuple[Quota, ...]]:
    """Return each task's and bot's limits as the newest live worker has them, or an earlier one or this process."""
    quotas = dict(own)
    live = [worker for worker in workers if worker.alive]
    for worker in sorted(live or workers, key=lambda worker: worker.started_at):
        for name in worker.tasks:
            quotas.pop(name, None)
        quotas.update(worker.quotas)
    return quotas


class KnownLimits:
    """The limits of a deployment, including those that only an override or a hold still names."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        workers = store.workers.all()
        self._store = store
        self._tasks = {*runtime.tasks.keys(), *(name for worker in workers for name in worker.tasks)}
        self._by_task = {name: all_[0] for name, all_ in declared_quotas(runtime.declared_quotas(), workers).items()}
        self.controls = store.limiters.controls()
        self._by_key = _controlled(self.controls) | {quota.key: quota for quota in self._by_task.values()}

    def find(self, name: object, tenant_id: str) -> Quota:
        """Return the limit with a name, or that of the task or bot with it. A durable task may have no values."""
        bot_id = task_bot_id(str(name).removeprefix(OF_TASK))
        shared = self._by_key.get(SHARED + str(name))
        quota = shared or self._by_task.get(bot_id) or self._by_key.get(bot_id) or self._by_key.get(str(name))
        if quota is None and (bot_id not in self._tasks or is_built_in(bot_id)):
            near = similar_names(bot_id, {*self._tasks, *self._by_task, *(one.name for one in self._by_key.values())})
            advice = f"did you mean {' or '.join(near)}?" if near else "`outbox limits` lists the known limits"
            raise LimitNotFoundError(f"no limit or durable task named {name!r:.200} is known; {advice}")
        quota = quota or Quota(bot_id)
        if tenant_id and not quota.per_tenant:
            raise InvalidInputError(f"tenant: the limit {quota.name} is not per tenant")
        return quota

    def unused_override(self, name: object, tenant_id: str) -> Quota | None:
        """Return a task's former own limit, if it has an override although the task now has a `Limit`."""
        bot_id = task_bot_id(str(name).removeprefix(OF_TASK))
        former = self._by_key.get(bot_id)
        current = self._by_task.get(bot_id)
        if former is None or current is None or not current.is_shared or SHARED + str(name) in self._by_key:
            return None
        return former if former.limiter_key(tenant_id) in self.controls.overrides else None

    def in_code(self) -> list[Quota]:
        """Return the limit of each task and bot without its overrides. That of a durable task may have no values."""
        return [self._by_task.get(name) or Quota(name) for name in {*self._tasks, *self._by_task}]

    def all(self, tenant_id: str) -> list[Quota]:
        """Return the limits by name. For a tenant, return only those that are per tenant."""
        found = (quota for quota in self._by_key.values() if quota.per_tenant or not tenant_id)
        return sorted(found, key=lambda quota: quota.name)

    def describe(self, quotas: Sequence[Quota], tenant_id: str) -> list[LimitStatus]:
        """Read the use of limits by one tenant or, for "", by all."""
        now = self._store.maintenance.now()
        since = now.replace(second=0, microsecond=0) - timedelta(minutes=1)
        starts = self._store.limiters.starts(since)
        uses = defaultdict(list)
        for use in self._store.limiters.use(tenant_id or None):
            uses[limiter_key(use.queue)].append(use)
        statuses = []
        for quota in quotas:
            tasks = [
                TaskUse(
                    name=name,
                    running=sum(one.running for one in uses[name]),
                    waiting=sum(one.waiting for one in uses[name]),
                )
                for name in self._names_under(quota)
            ]
            overridden = sorted(tenants_of(quota, self.controls.overrides)) if not tenant_id else []
            held = sorted(tenants_of(quota, self.controls.holds)) if not tenant_id else []
            listed = list(dict.fromkeys([*overridden, *held]))[:_MAX_TENANTS]
            counted = [tenant_id] if tenant_id else ["", *tenants_of(quota, starts)]
            statuses.append(
                LimitStatus(
                    name=OF_TASK + quota.key if SHARED + quota.key in self._by_key else quota.name,
                    shared=quota.is_shared,
                    per_tenant=quota.per_tenant,
                    in_code=quota.text(),
                    setting=self._setting(quota, tenant_id, now),
                    tasks=tasks,
                    running=sum(task.running for task in tasks),
                    waiting=sum(task.waiting for task in tasks),
                    started=sum(starts.get(quota.limiter_key(one), 0) for one in counted),
                    started_within_s=round((now - since).total_seconds()),
                    held_tenants=len(held),
                    tenants=[self._setting(quota, one, now) for one in listed],
                )
            )
        return statuses

    def _names_under(self, quota: Quota) -> list[str]:
        if not quota.is_shared:
            return [quota.key]
        return sorted(name for name, declared in self._by_task.items() if declared.key == quota.key)

    def _setting(self, quota: Quota, tenant_id: str, now: datetime) -> LimitSetting:
        applied = self.controls.applied(quota, tenant_id)
        hold = self.controls.hold(quota, tenant_id)
        overrides = self.controls.overrides
        return LimitSetting(
            tenant_id=tenant_id,
            text=applied.text(),
            rate_limit=applied.rate_limit,
            burst=applied.burst,
            concurrency=applied.concurrency,
            override=overrides.get(quota.limiter_key(tenant_id)) or overrides.get(quota.key),
            held_until=hold.until if hold.until > now else None,
            held_by=hold.by if hold.until > now else "",
        )


def tenants_of(quota: Quota, keys: Iterable[str]) -> list[str]:
    """Return the tenants whose limiters of a limit are among these keys."""
    parts = map(split_key, keys if quota.per_tenant else ())
    return [one[0] for one in parts if len(one) > 1 and one[-1] == quota.key]


def _controlled(controls: Controls) -> dict[str, Quota]:
    parts = sorted(map(split_key, (*controls.overrides, *controls.holds)), key=len)
    return {one[-1]: Quota(one[-1], per_tenant=len(one) > 1) for one in parts}
