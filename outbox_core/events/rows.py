"""The form of a published event in a row that waits for the relay."""

from __future__ import annotations

import json
import re
from datetime import datetime
from typing import Any

from outbox_core.common.ids import join_key, require_id
from outbox_core.engine.model.effect import Attributes, Snapshot
from outbox_core.errors import DefinitiveError
from outbox_core.events.model import NewEvent, TenantEvent

EVENT_FORMAT = 2
"""The format in the row of an event. The rows of calls and signals have another."""
_ESCAPED_DEL = re.compile(r"(\\\\)|\\u007f")
"""Also matches an escaped backslash, so that the text after one is left alone."""

DAMAGE = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError, DefinitiveError)
"""The errors that reading a damaged row can raise."""


def event_fields(published: TenantEvent) -> dict[str, Any]:
    """Return the row's content. The event is one string, so that the table's index finds nothing in its data."""
    event = published.event
    content = {
        "event_id": event.event_id,
        "attributes": event.attributes.document(),
        "data": event.data,
        "trace": dict(event.trace),
        "occurred_at": event.occurred_at and event.occurred_at.isoformat(),
    }
    text = json.dumps(content, separators=(",", ":"), ensure_ascii=False)
    return {"tenant_id": published.tenant_id, "key": [_key(published.tenant_id)], "event": text}


def decode_event(fields: dict[str, Any]) -> TenantEvent:
    """Read the result of `event_fields`."""
    content = json.loads(fields["event"])
    snapshot = content["attributes"].pop("snapshot")
    snapshot["labels"] = tuple(snapshot["labels"])
    event = NewEvent(
        event_id=content["event_id"],
        attributes=Attributes(**content["attributes"], snapshot=Snapshot(**snapshot)),
        data=content["data"],
        trace=content["trace"],
        occurred_at=content["occurred_at"] and datetime.fromisoformat(content["occurred_at"]),
    )
    return TenantEvent(require_id(fields["tenant_id"], "tenant"), event)


def text_of_events(tenant_id: str) -> str:
    """Return the text that marks the rows of a tenant's events. The index treats it as an ordering key."""
    return f'"key":[{json.dumps(_key(tenant_id))}'


def _key(tenant_id: str) -> str:
    return join_key("#events", tenant_id)


def encode_event(published: TenantEvent) -> str:
    """Return the row of an event."""
    payload = json.dumps({"format": EVENT_FORMAT, **event_fields(published)}, separators=(",", ":"))
    # Escaped, DEL takes six bytes, which could exceed the size of a row. Other text grows at most threefold.
    return _ESCAPED_DEL.sub(lambda found: found[1] or "\x7f", payload) if r"\u007f" in payload else payload


def describe_event(published: TenantEvent) -> str:
    """Say which event this is, without its data."""
    return f"the event {published.event.event_id} of tenant {published.tenant_id}"
