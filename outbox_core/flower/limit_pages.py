"""The tab's pages about limits."""

from __future__ import annotations

from typing import Any

from outbox_core.flower.base import Page

_LOADING_REFRESH_S = 1


class LimitsPage(Page):
    """Each limit, with its use and its waiting calls."""

    template = section = "limits"

    def _variables(self) -> dict[str, Any]:
        limits = self.count("limits", self.outbox.limits)
        is_loading = limits is None  # The read continues in the background.
        refresh_s = _LOADING_REFRESH_S if is_loading else self.auto_refresh
        return {"limits": limits, "refresh": refresh_s}


class LimitPage(Page):
    """One limit, for all tenants or for one."""

    template = "limit"
    section = "limits"

    def _variables(self) -> dict[str, Any]:
        return {"limit": self.outbox.limit(self.given("name"), self.given("tenant") or None)}
