"""Show a stored call to an operator, without decoding anything but JSON."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from typing import Any

from outbox_core.common.payload import stored_text
from outbox_core.common.redaction import redact, redact_value
from outbox_core.effects.chunks import LARGE, without_moved
from outbox_core.effects.states import State
from outbox_core.effects.steps import DELIVER, StepKind

ENCODED = "outbox_body"
"""The field of a stored call that holds the content type, encoding and Base64 data from another serializer."""

NEVER_DUE = timedelta(days=90 * 365)
"""A wait without a timeout is stored as due in 100 years. A due time further ahead than this is not shown."""

_REPRS = frozenset({"argsrepr", "kwargsrepr"})
_HIDDEN = "(hidden)"
_MAX_LINE_CHARS = 200


def read_message(message: object) -> dict[str, Any]:
    """Read a stored call for display. `argsrepr` and `kwargsrepr` replace the arguments, which they exist to hide."""
    try:
        request = dict(json.loads(str(message), object_hook=lambda value: value.get("__value__", value)))
        if LARGE in request:
            request = without_moved(request)
    except (ValueError, TypeError, KeyError, RecursionError):
        return {}
    encoded = request.pop(ENCODED, None)
    for name in ("args", "kwargs"):
        if f"{name}repr" in request:
            request[name] = request[f"{name}repr"]
        elif isinstance(encoded, list) and encoded:
            request[name] = f"(encoded as {encoded[0]})"
    return request


def read_error(stored: object) -> tuple[str, str]:
    """Return the class name and redacted message of a step's stored failure."""
    try:
        error = json.loads(str(stored))
        message = ", ".join(str(redact_value(one)) for one in error["args"])
        return one_line(error["classes"][0].rpartition(".")[2]), one_line(message)
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        return "(unreadable)", ""


def one_line(text: str) -> str:
    """Return text as one short line. It is redacted first, because a cut secret is not recognized."""
    line = " ".join(redact(text).encode(errors="backslashreplace").decode().split())
    return line if len(line) <= _MAX_LINE_CHARS else line[: _MAX_LINE_CHARS - 1] + "…"


def json_text(value: object) -> str:
    """Return an argument, result or progress value as JSON, for people."""
    return json.dumps(value, ensure_ascii=False, default=str)


def similar_names(name: str, names: Collection[str]) -> list[str]:
    """Return up to three task names that may have been meant. People often leave out a name's module."""
    if name in names:
        return []
    by_function = {one.rpartition(".")[2]: one for one in sorted(names)}
    function = name.rpartition(".")[2]
    if function in by_function:
        return sorted(one for one in names if one.rpartition(".")[2] == function)[:3]
    near_functions = [by_function[one] for one in get_close_matches(function, by_function, cutoff=0.8)]
    return near_functions or get_close_matches(name, names, cutoff=0.8)


def hides_arguments(effect: Mapping[str, Any]) -> bool:
    """Return whether a stored call has `argsrepr` or `kwargsrepr`."""
    return not read_message(effect.get("message")).keys().isdisjoint(_REPRS)


def is_suspended(effect: Mapping[str, Any]) -> bool:
    """Return whether a stored task's last run ended in a sleep, wait or call, and it has not been claimed since."""
    return effect.get("state") == State.PENDING and bool(stored_text(effect, "waits_for"))


def waits_forever(effect: Mapping[str, Any]) -> bool:
    """Return whether a stored task's `not_before` only stands for a wait without a timeout."""
    kind = stored_text(effect, "waits_for").partition(":")[0]
    due = effect.get("not_before")
    since = effect.get("updated_at")
    if kind in {"", StepKind.SLEEP} or not isinstance(due, datetime):
        return False
    return due - (since if isinstance(since, datetime) else datetime.now(UTC)) > NEVER_DUE


def for_display(effect: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a stored effect without what `argsrepr` or `kwargsrepr` hide, or the due time of an endless wait."""
    shown = dict(effect)
    request = read_message(effect.get("message"))
    hidden = not request.keys().isdisjoint(_REPRS)
    if hidden:
        shown["message"] = json.dumps(request)
    if hidden and "result" in effect:  # With `result_extended`, a result also contains the arguments.
        shown["result"] = _HIDDEN
    if effect.get("bot_id") == DELIVER and isinstance(request.get("args"), list):
        # The last argument is a signal's value, and this call does not say whether its recipient hides values.
        shown["message"] = json.dumps({**request, "args": [*request["args"][:-1], _HIDDEN]})
    for field in effect.keys() & {"steps", "signals"}:
        if isinstance(effect[field], Mapping):
            shown[field] = {position: _entry(entry, hidden=hidden) for position, entry in effect[field].items()}
        elif hidden:
            shown[field] = _HIDDEN
    if waits_forever(effect):
        shown["not_before"] = None
    return shown


def _entry(entry: object, *, hidden: bool) -> object:
    """Return a step or signal. Like `last_error`, a failure is shown without its attributes."""
    if not isinstance(entry, Mapping):
        return _HIDDEN if hidden else entry
    shown = dict(entry)
    if hidden and "value" in entry:
        shown["value"] = _HIDDEN
    if "error" in entry:
        shown["error"] = ": ".join(read_error(entry["error"]))
    return shown
