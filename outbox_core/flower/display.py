"""Format stored values for the templates. Documents may be damaged, so every function takes any value."""

from __future__ import annotations

import json
import re
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING
from zlib import crc32

from tornado.escape import xhtml_escape

from outbox_core.common.ids import effect_label as effect_label  # noqa: PLC0414 - for the templates
from outbox_core.common.ids import encodable
from outbox_core.common.redaction import redact, redact_value
from outbox_core.common.terminal import printable
from outbox_core.flower.tag_filter import tags_text as tags_text  # noqa: PLC0414 - for the templates
from outbox_core.operations.deliveries import endpoint_of as endpoint_of  # noqa: PLC0414 - for the templates
from outbox_core.operations.explain.history import run_end as run_end  # noqa: PLC0414 - for the templates
from outbox_core.operations.explain.history import span
from outbox_core.operations.explain.history import task_action as task_action  # noqa: PLC0414 - for the templates
from outbox_core.operations.tasks.model import CHANGED, CONTINUED
from outbox_core.operations.tasks.workflow.model import state_label as state_label  # noqa: PLC0414 - for the templates
from outbox_core.tasks.display import MAX_PAYLOAD_CHARS as MAX_PAYLOAD_CHARS  # noqa: PLC0414 - for the templates
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.operations.tasks.model import StoredTask

COUNTED = ("waiting", "scheduled", "running", "retrying", "suspended", "paused", "failed")
OTHER_FAILURES = "event,delivery"
"""The kinds of dead letters that the page of errors by cause does not list."""

_PRECISE_BELOW = 10
_SIZE = re.compile(r"\([0-9,]+ bytes\)")
_COLORS = {
    **dict.fromkeys(("active", "succeeded", "answered"), "success"),
    **dict.fromkeys(("overdue", "failing", "broken", "failed", "refused"), "danger"),
    **dict.fromkeys(("paused", "retrying", "held", CHANGED, CONTINUED, "caught", "skipped", "not required"), "warning"),
    **dict.fromkeys(("running", "in progress"), "info"),
}


def as_text(value: bytes) -> str:
    """Redact and escape the value of every template expression, including characters that reorder text."""
    return xhtml_escape(printable(redact(value.decode())))


def short(value: object, limit: int = 160) -> str:
    """Cut text after redacting it, because a cut secret is not recognized."""
    text = encodable(redact(str(value or "")))
    return text if len(text) <= limit else text[: limit - 1] + "…"


def openable(value: object, limit: int) -> str:
    """Return the markup of a text. If it is long, its start opens to the whole."""
    whole = as_text(encodable(str(value or "")).encode())
    if not (start := short(value, limit)).endswith("…"):
        return whole
    fold_id = f"text-{crc32(whole.encode())}"
    return f'<details id="{fold_id}" class="outbox-long"><summary>{as_text(start.encode())}</summary>{whole}</details>'


def in_full(shown: str, url: str) -> str:
    """Return a link to the whole of a value, if what is `shown` was cut or has a size in place of a part."""
    is_cut = shown.endswith("…") or _SIZE.search(shown)
    return f' <a class="outbox-in-full" href="{xhtml_escape(url)}">Show in full</a>' if is_cut else ""


def has_secret(text: str) -> bool:
    """Return whether a part of the text is masked when it is shown."""
    return redact(text) != text


def payload(value: object) -> str:
    """Return indented JSON without secrets."""
    return encodable(json.dumps(redact_value(value), indent=2, ensure_ascii=False, default=str))


def time(value: object) -> str:
    """Format a UTC time."""
    return f"{value:%Y-%m-%d %H:%M:%S}" if isinstance(value, datetime) else "—"


def when(value: object) -> str:
    """Return a `<time>` element with a time relative to now, and the exact time as its title."""
    if not isinstance(value, datetime):
        return "—"
    moment = value if value.tzinfo else value.replace(tzinfo=UTC)
    distance = moment - datetime.now(UTC)
    text = f"in {age(distance)}" if distance > timedelta(0) else f"{age(-distance)} ago"
    text = "now" if abs(distance) < timedelta(seconds=1) else text
    return f'<time datetime="{moment.isoformat(timespec="seconds")}" title="{time(moment)} UTC">{text}</time>'


def age(value: timedelta | None) -> str:
    """Format a duration in one unit."""
    return "—" if value is None else span(timedelta(seconds=round(value.total_seconds())))


def duration(value: timedelta | float | None) -> str:
    """Format a measured time, which may be short, from a timedelta or seconds."""
    if value is None:
        return "—"
    seconds = max(0, value.total_seconds() if isinstance(value, timedelta) else value)
    if seconds < 1:
        return f"{milliseconds} ms" if (milliseconds := round(1_000 * seconds)) else "<1 ms"
    return f"{seconds:.1f} s" if seconds < _PRECISE_BELOW else age(timedelta(seconds=seconds))


def latest_time(task: StoredTask) -> tuple[str, datetime | None]:
    """Return the time that matters in a task's state, with its caption."""
    if task.finished_at:
        return "ended", task.finished_at
    if task.state is TaskState.RUNNING:
        return "started", task.started_at
    if task.suspended_at:
        return "suspended", task.suspended_at
    return ("due", task.due_at) if task.due_at else ("sent", task.created_at)


def failure(task: StoredTask) -> str:
    """Return a task's error, after the step that has raised it if that is known."""
    return f"in the step {task.error_step!r}: {task.error}" if task.error_step else task.error


def breakable(name: str) -> str:
    """Return the markup of a task's name, which a narrow column may break only after a dot."""
    return as_text(short(name, 120).encode()).replace(".", ".<wbr>")


def with_code(text: str) -> str:
    """Return the markup of a sentence in which commands and code are between backticks. A step's name may have one."""
    return re.sub(
        r"`(outbox tasks retry .* --why REASON|[^`]+)`",
        r"<code>\1</code>",
        as_text(text.encode(errors="backslashreplace")),
    )


def number(value: object) -> str:
    """Format a count."""
    return f"{value:,.0f}" if isinstance(value, int | float) else "—"


def badge(state: object) -> str:
    """Return the CSS classes of a state's label."""
    return f"badge text-bg-{_COLORS.get(str(state), 'secondary')}"


def call_state(task: StoredTask | None, otherwise: str = "") -> str:
    """Return the markup of a call's state or, without a call, that of another label."""
    labels = task.state_labels if task else [otherwise]
    return " ".join(f'<span class="{badge(label)}">{xhtml_escape(label)}</span>' for label in labels)


def state_text(state: object) -> str:
    """Return the label of a step's state."""
    return CHANGED if state == "held" else str(state)


def terms(subscription: Subscription) -> str:
    """Summarize which events a subscription matches."""
    given = {**asdict(subscription.match), "repo": [subscription.repo] * bool(subscription.repo)}
    return "; ".join(f"{name}: {', '.join(values)}" for name, values in given.items() if values) or "all events"
