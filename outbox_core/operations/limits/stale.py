"""Find the overrides of limits that the code has changed since."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.engine.limits.controls import Controls
from outbox_core.engine.limits.quotas import limit_of
from outbox_core.operations.limits.targets import Part

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from outbox_core.engine.limits.controls import Override
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.operations.limits.store.changes import MongoLimitAdmin

_FIRST_PAGE = 100
_LATER_PAGE = 10
"""Later pages are small, so that an idle worker reads little more with many overrides than with none."""


class StalePages:
    """A worker's check of the overrides of tenants and keys, which reads one page of each limit at a time.

    It makes only one pass, because an override becomes stale only when the code changes.
    """

    def __init__(self) -> None:
        self._after: dict[str, str] = {}
        self._finished: set[Quota] = set()

    def check(self, store: MongoLimitAdmin, in_code: Iterable[Quota]) -> Iterator[Finding]:
        """Yield the findings of the next pages. A page with any is read again next time, so that its alarm lasts."""
        for quota in dict.fromkeys(one for one in in_code if one.is_divided and one not in self._finished):
            after = self._after.get(quota.key, "")
            size = _LATER_PAGE if after else _FIRST_PAGE
            page = store.overrides_below(quota.key, after, size)
            intact = {key: override for key, override in page.items() if override}
            if finding := next(stale_overrides(Controls(intact), [quota]), None):
                yield finding
            elif len(page) == size:
                self._after[quota.key] = max(page)
            else:
                self._finished.add(quota)


def stale_overrides(controls: Controls, in_code: Iterable[Quota]) -> Iterator[Finding]:
    """Yield a finding for each stale override. `in_code` has the limits of all known tasks, even the empty ones."""
    quotas = {quota.key: quota for quota in in_code}
    for key, override in controls.overrides.items():
        part = Part.of_limiter(key)
        quota = quotas.get(limit_of(key))
        if quota is None or part.mismatch(quota) or not _is_stale(override, quota):
            continue
        whose = f" for tenant {part.tenant_id}" if part.tenant_id else ""
        whose += f" for the key with the digest {part.digest}" if part.digest else ""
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
