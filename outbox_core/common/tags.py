"""Validate a call's tags, and convert them to the entries by which it is found.

A call has the entry `user=42` for each tag, and also `^user=42` if it was given that tag rather than inheriting it.
The entries travel as JSON text in the call's trace context, which is a mapping of strings. When the call is stored,
they are copied to an indexed field.
"""

from __future__ import annotations

import json
import re
from collections.abc import Container, Iterable, Mapping
from itertools import islice
from typing import Any

from outbox_core.common.ids import as_id
from outbox_core.errors import InvalidInputError

TAGS = "tags"
"""The option of a call, and the field of its document that lists its entries."""

TRACED_TAGS = "outbox_tags"
"""The entry of a call's trace context that holds its entries."""

MAX_TAGS = 8
MAX_VALUE_LENGTH = 128

_GIVEN = "^"
_KEY = re.compile(r"[A-Za-z0-9._-]{1,64}")
_SURROGATE = re.compile("[\ud800-\udfff]")


def require_tags(tags: object) -> dict[str, str]:
    """Return the tags with their values as strings. Raises InvalidInputError."""
    if not isinstance(tags, Mapping):
        raise InvalidInputError(f"tags must be a dict such as {{'user': 42}}, not {type(tags).__name__}")
    if len(tags) > MAX_TAGS:
        raise InvalidInputError(f"a call has at most {MAX_TAGS} tags")
    return {_require_key(key): _require_value(key, value) for key, value in tags.items()}


def _require_key(key: object) -> str:
    if not isinstance(key, str) or not _KEY.fullmatch(key):
        raise InvalidInputError("a tag's key must have 1 to 64 characters of A-Za-z0-9._-")
    return str.__str__(key)  # The value of an enum's member, rather than its name.


def _require_value(key: str, value: object) -> str:
    text = as_id(value)
    if not isinstance(text, str) or not 0 < len(text) <= MAX_VALUE_LENGTH or _SURROGATE.search(text):
        allowed = f"a string of 1 to {MAX_VALUE_LENGTH} characters, an integer or a UUID"
        raise InvalidInputError(f"the value of the tag {key} must be {allowed}")
    return str.__str__(text)


def tag_entries(tags: Mapping[str, str], *, top: bool = False) -> list[str]:
    """Return the entries of the calls that have these valid tags or, with `top`, that were given them."""
    mark = _GIVEN if top else ""
    return [f"{mark}{key}={value}" for key, value in tags.items()]


def read_tags(entries: object) -> dict[str, str]:
    """Return the tags in a list of entries, which may be malformed."""
    pairs = (entry.partition("=") for entry in _strings(entries) if not entry.startswith(_GIVEN))
    return {key: value for key, _, value in pairs}


def tags_trace(tags: Mapping[str, str], given: Container[str] = ()) -> dict[str, str]:
    """Return what a call adds to its trace context for the first MAX_TAGS tags. `given` has the keys it was given."""
    kept = dict(islice(tags.items(), MAX_TAGS))
    given_tags = {key: value for key, value in kept.items() if key in given}
    return entries_trace([*tag_entries(kept), *tag_entries(given_tags, top=True)])


def entries_trace(entries: object) -> dict[str, str]:
    """Return what a call with a list of entries, which may be malformed, adds to its trace context."""
    strings = _strings(entries)
    return {TRACED_TAGS: json.dumps(strings, separators=(",", ":"))} if strings else {}


def only_tags(trace: Mapping[str, str]) -> dict[str, str]:
    """Return the part of a trace context that holds its tags."""
    return {TRACED_TAGS: trace[TRACED_TAGS]} if TRACED_TAGS in trace else {}


def without_tags(trace: Mapping[str, str]) -> dict[str, str]:
    """Return the rest of a trace context."""
    return {name: value for name, value in trace.items() if name != TRACED_TAGS}


def tag_fields(trace: Mapping[str, str]) -> dict[str, Any]:
    """Return the indexed field of a call with this trace context. A call without tags lacks it, and so has no key."""
    entries = traced_entries(trace)
    return {TAGS: entries} if entries else {}


def without_inherited_tags(trace: Mapping[str, str]) -> dict[str, str]:
    """Return a trace context with only the tags that its call was given."""
    given = _given_tags(traced_entries(trace))
    return without_tags(trace) | tags_trace(given, given)


def with_declared_tags(trace: Mapping[str, str], declared: Mapping[str, str]) -> dict[str, str]:
    """Return a trace context with as many of a task's own tags as fit. The values that its call was given win."""
    entries = traced_entries(trace)
    given = {**declared, **_given_tags(entries)}
    return without_tags(trace) | tags_trace({**read_tags(entries), **given}, given)


def continued_tags(replaced: Mapping[str, Any], successor: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields with which the task that takes over an id keeps the tags of the replaced one, as given."""
    if TAGS not in replaced:
        return {}
    entries = [*_strings(replaced[TAGS]), *successor.get(TAGS, ())]
    trace = {**successor["trace"], **tags_trace(read_tags(entries), _given_tags(entries))}
    return {"trace": trace, **tag_fields(trace)}


def traced_entries(trace: Mapping[str, str]) -> list[str]:
    """Return the entries in a trace context. Malformed ones are ignored, so that they cannot block a write."""
    if TRACED_TAGS not in trace:
        return []
    try:
        entries = json.loads(trace[TRACED_TAGS])
    except (TypeError, ValueError, RecursionError):
        return []
    return _strings(entries)[: 2 * MAX_TAGS]


def _given_tags(entries: Iterable[str]) -> dict[str, str]:
    return read_tags([entry.removeprefix(_GIVEN) for entry in entries if entry.startswith(_GIVEN)])


def _strings(entries: object) -> list[str]:
    listed: Iterable[object] = entries if isinstance(entries, list) else ()
    return [entry for entry in listed if isinstance(entry, str) and not _SURROGATE.search(entry)]
