"""A stored effect without its secrets, for the commands that print every field."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from outbox_core.common.redaction import redact_arguments, redact_text, redact_value, without_values
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.quotas import limit_name
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.stored import EVENT_FIELDS, StoredEffect
from outbox_core.engine.model.stored_entries import read_run_times
from outbox_core.engine.workflows.steps import DELIVER
from outbox_core.engine.workflows.store.paths_codec import TARGET_LABEL
from outbox_core.tasks.display import EMBEDDED, hidden_in_task, hides_arguments, json_text, parameters_of, read_error

_HIDDEN = "(hidden)"
_TEXTS = ("last_error", "traceback", "log")


@dataclass(frozen=True, slots=True)
class ShownCharge:
    """A call's `key` and `cost` under the limit named `limit`. Either is None if the limit has no such function.

    A key that may be secret is "(hidden)". With `argsrepr` or `kwargsrepr`, the cost is None too.
    """

    limit: str
    key: str | None
    cost: float | None

    def text(self) -> str:
        """Describe it for an operator."""
        parts = [] if self.key is None else [f"key {quoted_key(self.key)}"]
        if self.cost is not None:
            parts.append(f"cost {self.cost:,.15g}")
        return f"{self.limit}: {', '.join(parts) or _HIDDEN}"


def quoted_key(key: str) -> str:
    """Quote the key of a `ShownCharge`. A backtick is escaped, so that no part of it is shown as a command."""
    return key if key == _HIDDEN else repr(key).replace("`", r"\x60")


def for_display(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a stored effect without secrets, what `argsrepr` hides, or the due time of an endless wait."""
    effect = StoredEffect(document)
    shown = _with_run_times(document)
    hidden = hides_arguments(effect)
    secrets = hidden_in_task(effect)
    if "message" in document:
        shown["message"] = _message(effect)
    if document.get("result"):  # With `result_extended`, a result also contains the arguments.
        shown["result"] = _HIDDEN if hidden else _result(effect, secrets)
    for field in document.keys() & {"steps", "signals"}:
        if isinstance(document[field], Mapping):
            shown[field] = {
                position: _entry(entry, secrets, hidden=hidden) for position, entry in document[field].items()
            }
        else:
            shown[field] = _HIDDEN
    if isinstance(document.get("set_aside"), list):
        shown["set_aside"] = [_entry(entry, secrets, hidden=hidden) for entry in document["set_aside"]]
    if effect.charges:
        shown = {name: value for name, value in shown.items() if name not in {LIMIT_KEYS, LINE}}
        shown[CHARGES] = list(map(asdict, charges_for_display(effect)))
    shown |= _undo_fields(document, secrets, hidden=hidden)
    shown |= _progress_field(effect, secrets, hidden=hidden)
    for field in document.keys() & {"run", "history"}:
        shown[field] = redact_value(document[field])
    if isinstance(history := shown.get("history"), list):
        shown["history"] = [_with_run_times(entry) if isinstance(entry, dict) else entry for entry in history]
    for field in _TEXTS:
        if isinstance(shown.get(field), str):
            shown[field] = redact_text(shown[field], secrets)
    if effect.waits_forever:
        shown["not_before"] = None
    return {name: _masked_names(value, secrets) for name, value in shown.items()} if secrets else shown


def _masked_names(value: object, secrets: list[str]) -> object:
    """The label for metrics is left out, because what remains of a secret in it cannot be recognized."""
    if isinstance(value, Mapping):
        return {name: _masked_names(item, secrets) for name, item in value.items() if name != TARGET_LABEL}
    if isinstance(value, list):
        return [_masked_names(item, secrets) for item in value]
    return without_values(value, secrets) if isinstance(value, str) else value


def _with_run_times(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return an effect or an entry of its history with `ran` as text, if it is current."""
    shown = {name: value for name, value in stored.items() if name != "ran"}
    if times := read_run_times(stored):
        shown["ran"] = f"{times.duration.total_seconds()} s from {times.started_at.isoformat(timespec='milliseconds')}"
    return shown


def call_for_display(effect: StoredEffect) -> dict[str, Any]:
    """Return the `args` and `kwargs` of a stored call without secrets, and its other fields as they are."""
    return without_secrets(unredacted_call(effect))


def unredacted_call(effect: StoredEffect) -> dict[str, Any]:
    """Return a stored call with its arguments in the order in which they are shown. They still have their secrets."""
    call = read_message(effect.message)
    if not effect.has_message and effect.event_fields is not None:
        call["kwargs"] = {**effect.event_fields, "event": effect.event_id}
    args = call.get("args")
    if isinstance(args, list) and effect.name.startswith(DELIVER):
        # The last argument is a signal's value, and this call does not say whether its recipient hides values.
        args[-1:] = [_HIDDEN]
    if effect.has_origin or effect.is_match:
        call |= _with_events_first(args, call.get("kwargs"))
    return call


def charges_for_display(effect: StoredEffect) -> list[ShownCharge]:
    """Return a call's keys and costs. They come from its arguments, so they are hidden where those are."""
    is_hidden = hides_arguments(effect) or (effect.is_task and not effect.has_message)
    shown = []
    for limit, key, cost in effect.charges:
        text = None if key is None else _HIDDEN if is_hidden else _key_text(effect, key.text)
        shown.append(ShownCharge(limit_name(limit), text, None if is_hidden else cost))
    return shown


def _key_text(effect: StoredEffect, key: str) -> str:
    """A key may be any part of a secret argument, so a call with one shows only a key that its other arguments do."""
    stored = read_message(effect.message)
    given, visible = ([call.get("args"), call.get("kwargs")] for call in (stored, without_secrets(stored)))
    is_visible = json_text(key)[1:-1].casefold() in json_text(visible).casefold()
    if json_text(given) != json_text(visible) and not is_visible:
        return _HIDDEN
    return redact_text(key, hidden_in_task(effect))


def _with_events_first(args: object, kwargs: object) -> dict[str, object]:
    """Return the arguments of a subscribed task so that a shortened line still says which event it runs for."""
    shown: dict[str, object] = {}
    if isinstance(args, list):
        shown["args"] = [_event_for_display(value) if _is_event(value) else value for value in args]
    if isinstance(kwargs, dict):
        events = {name: _event_for_display(value) for name, value in kwargs.items() if _is_event(value)}
        others = {name: value for name, value in kwargs.items() if name not in events}
        shown["kwargs"] = events | others
    return shown


def _is_event(value: object) -> bool:
    return isinstance(value, dict) and value.keys() >= {"event_id", "seq", "type"}


def _event_for_display(event: Mapping[str, Any]) -> dict[str, Any]:
    """Put the type, subject and data before the ids, and leave out the empty fields."""
    return {name: event[name] for name in (*EVENT_FIELDS, "data", *event) if event.get(name)}


def without_secrets(call: Mapping[str, Any]) -> dict[str, Any]:
    """Return a result of `read_message` with the secrets in its `args` and `kwargs` hidden."""
    shown = dict(call)
    if args := call.get("args"):
        shown["args"] = redact_arguments(args, parameters_of(call)) if isinstance(args, list) else redact_value(args)
    if kwargs := call.get("kwargs"):
        shown["kwargs"] = redact_value(kwargs)
    return shown


def _message(effect: StoredEffect) -> str:
    call = call_for_display(effect)
    if not call:
        return _HIDDEN if effect.document["message"] else ""
    for field in call.keys() & set(EMBEDDED):
        call[field] = _without_arguments(call[field])
    return json_text(redact_value(call))


def _without_arguments(value: object) -> object:
    """Hide the positional arguments of later tasks, because the names of their parameters are not stored yet."""
    if isinstance(value, list):
        return list(map(_without_arguments, value))
    if not isinstance(value, dict):
        return value
    shown = {name: _without_arguments(item) for name, item in value.items()}
    options = value.get("options")
    if "task" in value and value.get("args"):
        shown["args"] = _HIDDEN
    if "task" in value and isinstance(options, dict) and "kwargsrepr" in options:
        shown["kwargs"] = _HIDDEN
    return shown


def _result(effect: StoredEffect, secrets: list[str]) -> str:
    meta = read_message(effect.result)
    if not meta:
        return "(not stored as JSON)"
    if isinstance(meta.get("args"), list):
        meta["args"] = redact_arguments(meta["args"], parameters_of(read_message(effect.message)))
    return without_values(json_text(redact_value(meta)), secrets)


def _entry(entry: object, secrets: list[str], *, hidden: bool) -> object:
    """Return a step or signal. Like `last_error`, a failure is shown without its attributes."""
    if not isinstance(entry, Mapping):
        return _HIDDEN
    shown = dict(entry)
    if "value" in entry:
        shown["value"] = _HIDDEN if hidden else without_values(_value(entry), secrets)
    if "call" in entry:
        shown["call"] = _HIDDEN
    if "taken" in entry:
        shown["taken"] = _entry(entry["taken"], secrets, hidden=hidden)
    if "error" in entry:
        shown["error"] = ": ".join(read_error(entry["error"], secrets))
    return shown


def _progress_field(effect: StoredEffect, secrets: list[str], *, hidden: bool) -> dict[str, object]:
    if not effect.has_progress:
        return {}
    return {"progress": _HIDDEN if hidden else without_values(json_text(redact_value(effect.progress)), secrets)}


def _undo_fields(document: Mapping[str, Any], secrets: list[str], *, hidden: bool) -> dict[str, object]:
    """Return those of `undos` and `undo_reports` that a task has. The reports only repeat its error."""
    shown: dict[str, object] = dict.fromkeys(document.keys() & {"undos", "undo_reports"}, _HIDDEN)
    if isinstance(undos := document.get("undos"), Mapping):
        shown["undos"] = {position: _undo(undo, secrets, hidden=hidden) for position, undo in undos.items()}
    return shown


def _undo(undo: object, secrets: list[str], *, hidden: bool) -> object:
    """Return an undo. Its signature is shown like those of later tasks, and its result like a step's."""
    if not isinstance(undo, Mapping):
        return _HIDDEN
    shown = dict(undo)
    if "signature" in undo:
        signature = redact_value(_without_arguments(read_message(undo["signature"])))
        shown["signature"] = _HIDDEN if hidden else without_values(json_text(signature), secrets)
    if "result" in undo:
        result = _value({"name": undo.get("name"), "value": undo["result"]})
        shown["result"] = _HIDDEN if hidden else without_values(result, secrets)
    return shown


def _value(entry: Mapping[str, Any]) -> str:
    """The name of a step or signal counts as its value's key."""
    if "signal_id" not in entry:
        stored = read_message(entry["value"])
        return json_text({**stored, "args": redact_value(stored.get("args"), entry.get("name"))})
    try:
        return json_text(redact_value(json.loads(str(entry["value"])), entry.get("name")))
    except (ValueError, RecursionError):
        return _HIDDEN
