"""The tab's pages about limits."""

from __future__ import annotations

from typing import Any

from outbox_core.flower.base import Page


class LimitsPage(Page):
    """Each limit, with its use and its waiting calls."""

    template = section = "limits"

    def _variables(self) -> dict[str, Any]:
        limits = self.count("limits", self.outbox.limits)
        return {"limits": limits, "refresh": 1 if limits is None else self.auto_refresh}


class LimitPage(Page):
    """One limit, for all tenants or for one."""

    template = "limit"
    section = "limits"

    def _variables(self) -> dict[str, Any]:
        return {"limit": self.outbox.limit(self.given("name"), self.given("tenant") or None)}
