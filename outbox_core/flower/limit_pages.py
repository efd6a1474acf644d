"""The tab's pages about limits."""

from __future__ import annotations

from typing import Any

from outbox_core.engine.limits.charges import Key
from outbox_core.flower.base import Page
from outbox_core.operations.limits.describing import describe_wait


class LimitsPage(Page):
    """Each limit, with its use and its waiting calls."""

    template = section = "limits"

    def _variables(self) -> dict[str, Any]:
        return {"limits": self.count("limits", self.outbox.limits)}


class LimitPage(Page):
    """One limit, as a whole or for one tenant or key."""

    template = "limit"
    section = "limits"

    def _variables(self) -> dict[str, Any]:
        part = limit_part(self)
        limit = self.outbox.limit(self.given("name"), **part, after=self.given("after"))
        cause = describe_wait(self.outbox.store, self.outbox.runtime, limit)
        return {"limit": limit, "cause": cause, "target": {"name": limit.name, **part}}


def limit_part(page: Page) -> dict[str, Any]:
    """Return the parameters that select a tenant and a key.

    Links name a key by its digest, because URLs end up in logs. A key that the operator has typed is passed on as
    text, so that its override can store it, unless a browser would change it in a form.
    """
    part = page.filters("tenant", "key_digest")
    key = page.decode_argument(page.request.arguments.get("key", [b""])[-1], "key")  # `given` would strip spaces.
    if key:
        part |= {"key": key} if key.isprintable() else {"key_digest": Key.of(key).digest}
    return part
