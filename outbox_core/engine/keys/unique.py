"""Convert the options of a unique call to and from their stored form.

The calls of one unique key are merged into one task (`unique_mongo.py`). A call from an application's transaction is
merged only after the commit (`staged.py`), so its options are stored with it until then.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, cast

from outbox_core.engine.model.effect import Unique

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.model.effect import NewTask


def unique_of(call: NewTask) -> Unique:
    """Return the options of a call that is known to be unique."""
    return cast("Unique", call.unique)


def unique_fields(unique: Unique) -> dict[str, Any]:
    """Return the options as they are stored with a call that is merged later."""
    return {
        "key": unique.key,
        "until_finished": unique.until_finished,
        "debounce": None if unique.debounce is None else unique.debounce.total_seconds(),
        "debounce_max": unique.debounce_max.total_seconds(),
        "copies_result": unique.copies_result,
        "caller": unique.caller,
    }


def read_unique(fields: Mapping[str, Any]) -> Unique:
    """Read the result of `unique_fields`. Raises LookupError or TypeError if it is damaged."""
    texts = (fields["key"], fields.get("caller", ""), fields.get("expected", ""))
    if not all(isinstance(text, str) for text in texts):
        raise TypeError("a field is not text")
    key, caller, expected = texts
    return Unique(
        key=key,
        until_finished=bool(fields["until_finished"]),
        debounce=None if fields["debounce"] is None else timedelta(seconds=fields["debounce"]),
        debounce_max=timedelta(seconds=fields["debounce_max"]),
        copies_result=bool(fields["copies_result"]),
        caller=caller,
        expected=expected,
        calls_seen=int(fields.get("calls_seen", 0)),
    )


def receipt_key(call_id: str) -> str:
    """Return the key of a call's receipt, the stored value with the effect id of the task that it was merged into."""
    return f"outbox-merged-{call_id}"


def expiry(created_at: datetime, stored: Any) -> datetime | None:  # noqa: ANN401 - a JSON value
    """Read a call's `expires`, which is a time, or the seconds from its creation."""
    if isinstance(stored, float):
        return created_at + timedelta(seconds=stored)
    return datetime.fromisoformat(stored) if stored else None
