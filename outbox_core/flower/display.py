"""Format stored values for the templates. Documents may be damaged, so every function takes any value."""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from tornado.escape import xhtml_escape

from outbox_core.common.redaction import redact, redact_value
from outbox_core.store import FINISHED_AT
from outbox_core.tasks.display import is_suspended, waits_forever

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.events.subscriptions import Subscription

_MAX_PAYLOAD_CHARS = 20_000
_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60))
_COLORS = {"done": "success", "failed": "danger", "claimed": "info", "paused": "warning", "blocked": "warning"}


def as_text(value: bytes) -> str:
    """Redact and escape the value of every template expression."""
    return xhtml_escape(redact(value.decode()))


def short(value: object, limit: int = 160) -> str:
    """Cut text after redacting it, because a cut secret is not recognized."""
    text = redact(str(value or "")).encode(errors="backslashreplace").decode()
    return text if len(text) <= limit else text[: limit - 1] + "…"


def payload(value: object) -> str:
    """Return indented JSON without secrets."""
    return short(json.dumps(redact_value(value), indent=2, ensure_ascii=False, default=str), _MAX_PAYLOAD_CHARS)


def time(value: object) -> str:
    """Format a UTC time."""
    return f"{value:%Y-%m-%d %H:%M:%S}" if isinstance(value, datetime) else "—"


def listed_time(effect: Mapping[str, Any]) -> str:
    """Format the time at which an effect finished, or is due."""
    field = next((field for state, field in FINISHED_AT.items() if state == effect.get("state")), "not_before")
    return "no timeout" if field == "not_before" and waits_forever(effect) else time(effect.get(field))


def waits_for(effect: Mapping[str, Any]) -> str:
    """Return what a suspended task waits for, or "" for any other effect."""
    return short(effect["waits_for"], 40) if is_suspended(effect) else ""


def age(value: timedelta | None) -> str:
    """Format a duration in one unit."""
    if value is None:
        return "—"
    unit, size = next(((unit, size) for unit, size in _UNITS if value.total_seconds() >= 2 * size), ("s", 1))
    return f"{value.total_seconds() / size:.0f} {unit}"


def number(value: object) -> str:
    """Format a count."""
    return f"{value:,.0f}" if isinstance(value, int | float) else "—"


def badge(state: object) -> str:
    """Return the CSS classes of a state's label."""
    return f"badge text-bg-{_COLORS.get(str(state), 'secondary')}"


def terms(subscription: Subscription) -> str:
    """Summarize which events a subscription matches."""
    given = {**asdict(subscription.match), "repo": [subscription.repo] * bool(subscription.repo)}
    return short("; ".join(f"{name}: {', '.join(values)}" for name, values in given.items() if values) or "all events")
