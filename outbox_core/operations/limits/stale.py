"""Find the overrides of limits that the code has changed since."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.common.ids import split_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from outbox_core.engine.limits.controls import Controls, Override
    from outbox_core.engine.limits.quotas import Quota


def stale_overrides(controls: Controls, in_code: Iterable[Quota]) -> Iterator[Finding]:
    """Yield a finding for each stale override. `in_code` has the limits of all known tasks, even the empty ones."""
    quotas = {quota.key: quota for quota in in_code}
    for key, override in controls.overrides.items():
        *tenant, limit_key = split_key(key)
        quota = quotas.get(limit_key)
        if quota is None or (tenant and not quota.per_tenant) or not _is_stale(override, quota):
            continue
        whose = f" for tenant {tenant[0]}" if tenant else ""
        applied = quota.changed(override.values)
        detail = f"the limit {quota.name} is {quota.text()} in the code, but its override{whose} is {applied.text()}"
        yield Finding(Check.STALE_OVERRIDE, quota.name, detail)


def _is_stale(override: Override, quota: Quota) -> bool:
    """Return whether the code has a new value that the override hides. Quotas compare rates, not their spelling."""
    for name, former in override.replaced.items():
        has_changed = replace(quota, **{name: former}) != quota
        is_hidden = replace(quota, **{name: override.values[name]}) != quota
        if has_changed and is_hidden:
            return True
    return False
