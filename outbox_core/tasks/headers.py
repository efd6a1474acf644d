"""Tell the headers that choose a call's context, such as its schema, from those that only identify or trace it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.call_messages import ENCODED
from outbox_core.engine.model.chunks import LARGE, MOVED_BYTES, OUTLINED_ARGS
from outbox_core.engine.model.effect import DISCARDED_CALL
from outbox_core.tasks.display import EMBEDDED, PARAMETERS

if TYPE_CHECKING:
    from collections.abc import Mapping

RESULTS_OF = "outbox_results"
"""The field of a stored call that names the chord whose results are its first argument."""

NEW_KEYWORDS = "outbox_new_keywords"
"""The option of a call with the keyword arguments that Celery's check of the signature must not see."""

MEMBER = "outbox_member"
"""The field of a chord's check and end with the id and name of the member whose headers they carry."""

INTERNAL_FIELDS = frozenset(
    {*EMBEDDED, ENCODED, LARGE, OUTLINED_ARGS, RESULTS_OF, MEMBER, DISCARDED_CALL, "delivery_info"}
)
RESERVED_HEADERS = frozenset({*INTERNAL_FIELDS, "expires", "timelimit"})
_OF_CELERY = (
    "_children", "_filter_x_death_headers", "_get_custom_headers", "_protected", "args", "as_execution_options",
    "callbacks", "called_directly", "chain", "children", "chord", "clear", "correlation_id", "delivery_info",
    "errbacks", "eta", "expires", "get", "group", "group_index", "headers", "hostname", "id", "ignore_result",
    "is_eager", "kwargs", "logfile", "loglevel", "origin", "parent_id", "properties", "replaced_task_nesting",
    "reply_to", "retries", "root_id", "shadow", "soft_time_limit", "stamped_headers", "stamps", "taskset",
    "time_limit", "timelimit", "update", "utc",
)  # fmt: skip
"""The attributes of Celery's `Context`. They are listed, because operators' commands do not import Celery."""

_NOT_CUSTOM = frozenset(
    {*RESERVED_HEADERS, *_OF_CELERY, "lang", "task", "argsrepr", "kwargsrepr", "compression", PARAMETERS}
)
_HEADER_TYPES = (str, int, float, list, dict)

_TRACING = re.compile(
    r"(?i)trace(parent|state|.?id|.?context)|span.?id|^(baggage|b3|newrelic)$|^(sentry|x-datadog|x-b3)-"
)
_OF_CALL = re.compile(
    r"(?i)(^|[-_])((job|call|task|message|event).?(uu)?id|job|idempotency.?key|timestamp|(sent|published|(en)?queued).?at)$"
    r"|^(scheduled_for|celery_beat_task|periodic_task_name)$"
)
_OF_REQUEST = re.compile(
    r"(?i)(request|correlation).?id$|^(__django_structlog__|django.guid|celery_(parent|current)_id)$"
)


def custom_headers(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the application's headers among the fields of a request. Sentry nests them in one named `headers`."""
    nested = fields.get("headers")
    merged = {**nested, **fields} if isinstance(nested, dict) else fields
    return {name: value for name, value in merged.items() if name not in _NOT_CUSTOM}


def as_fields(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return headers as fields of a request, in both places where libraries look for them."""
    return {**headers, "headers": dict(headers)} if headers else {}


def tracing_headers(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the headers that continue a trace. Those of Sentry's monitors report a task's outcome."""
    headers = custom_headers(fields).items()
    return {name: value for name, value in headers if _TRACING.search(name) and not name.startswith("sentry-monitor")}


def context_headers(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the headers that are neither for tracing nor about this one call."""
    headers = custom_headers(fields).items()
    return {
        name: value
        for name, value in headers
        if not (_TRACING.search(name) or _OF_CALL.search(name) or value == fields.get("id"))
    }


def separating_headers(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the headers in which the calls of a batch must agree by default."""
    return {name: value for name, value in context_headers(fields).items() if not _OF_REQUEST.search(name)}


def common_headers(first: Mapping[str, Any], *others: Mapping[str, Any]) -> dict[str, Any]:
    """Return the headers that have the same value in all."""
    return {name: value for name, value in first.items() if all(name in one and one[name] == value for one in others)}


def inherited_headers(request: Any) -> dict[str, Any]:
    """Return the fields that tell a chord's check about a member: its short headers, id and name."""
    fields = vars(request)
    if "immutable" in fields and "options" in fields:  # Celery has made it from the signature of a task that never ran.
        fields = request.options.get("headers") or {}
    headers = short_headers(custom_headers(fields)) if request.headers else {}
    return {**as_fields(headers), MEMBER: [request.id, request.get("task")]}


def short_headers(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return the headers that are small enough to be stored again."""
    plain = {name: value for name, value in headers.items() if isinstance(value, _HEADER_TYPES)}
    return {name: value for name, value in plain.items() if len(repr(value)) <= MOVED_BYTES}
