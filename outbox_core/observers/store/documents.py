"""Decode raw lifecycle documents, and build the filters that only MongoDB runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bson.datetime_ms import DatetimeMS

from outbox_core.engine.mongo.client import CODEC
from outbox_core.engine.mongo.decoding import why_invalid
from outbox_core.engine.mongo.documents import decode, decode_leniently
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import InvariantError
from outbox_core.observers.store.codec import consumer_of, damaged_consumer, entry_of, unreadable_entry
from outbox_core.observers.store.updates import from_now

if TYPE_CHECKING:
    from datetime import datetime, timedelta

    from bson.raw_bson import RawBSONDocument

    from outbox_core.observers.consumers import Consumer
    from outbox_core.observers.events import StreamEntry


POLLABLE: dict[str, Any] = {"retired_at": None, "paused_at": None, "stopped_for": {"$in": ["", None]}}
"""Matches consumers that can be polled. The `due` index contains only those that are neither retired nor paused."""


def decode_entry(document: RawBSONDocument, sequence: int) -> StreamEntry:
    """Decode an event, even from invalid BSON."""
    try:
        return entry_of(decode(document), sequence)
    except ValueError as error:
        return unreadable_entry(decode_leniently(document), sequence, why_invalid(error))


def decode_consumer(document: RawBSONDocument) -> Consumer:
    """Decode a consumer, even from invalid BSON."""
    try:
        return consumer_of(decode(document))
    except ValueError as error:
        lenient = decode_leniently(document)
        return damaged_consumer(lenient, error, retired=isinstance(lenient.get("retired_at"), DatetimeMS))


def written_at(document: RawBSONDocument) -> datetime:
    """Return the server time of the write that returned this document, even if other fields are malformed."""
    found = decode_leniently(document).get("updated_at")
    if found is None:
        raise InvariantError("a document was written without a timestamp")
    at: datetime = found.as_datetime(CODEC)
    return at


def lease_expired(longest: timedelta) -> dict[str, Any]:
    """Return a condition that matches a missing, expired or invalid lease.

    A lease that ends more than `longest` ahead is invalid: it was written before the server clock moved backward.
    """
    until = "$lease_until"
    return {
        "$or": [
            {"$ne": [{"$type": until}, "date"]},
            {"$lte": [until, NOW]},
            {"$gt": [until, from_now(longest)]},
        ]
    }
