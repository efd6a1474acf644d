"""Shared document models and decoding. Documents are decoded individually, so a malformed one affects no others."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.dbref import DBRef
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument
from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError

from outbox_core.effects.model import Attributes, Snapshot
from outbox_core.stores.mongo.client import CODEC

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pymongo.collection import Collection

_LENIENT = CodecOptions[dict[str, Any]](
    document_class=dict, datetime_conversion=DatetimeConversion.DATETIME_MS, unicode_decode_error_handler="replace"
)
_READABLE = CODEC.with_options(unicode_decode_error_handler="replace")
_RAW = CodecOptions(document_class=RawBSONDocument)


def _none_is_missing(value: Any) -> Any:  # noqa: ANN401 - any stored value
    return "" if value is None else value


Text = Annotated[str, BeforeValidator(_none_is_missing)]
"""A string that other versions may store as null when it is absent."""


def _whole_is_integer(value: Any) -> Any:  # noqa: ANN401 - any stored value
    return int(value) if isinstance(value, float) and value.is_integer() else value


Whole = Annotated[int, BeforeValidator(_whole_is_integer)]
"""An integer that may be stored as a double, as older shells and many tools do."""


class StoredDocument(BaseModel):
    """Base model for stored documents. Unknown fields are ignored and missing fields use defaults (O08)."""

    model_config = ConfigDict(extra="ignore", frozen=True, strict=True, populate_by_name=True)


class StoredSnapshot(StoredDocument):
    """`snapshot` of an event or an effect."""

    state: Text = ""
    from_state: Text = ""
    labels: list[str] = []
    repo: Text = ""
    author: Text = ""
    board: Text = ""


class StoredAttributes(StoredDocument):
    """The attributes that subscriptions match, stored on events and effects."""

    source: str
    type: str
    action: Text = ""
    subject: Text = ""
    snapshot: StoredSnapshot = StoredSnapshot()
    reason: Text = ""
    run_id: Text = ""

    def to_domain(self) -> Attributes:
        """Convert to the domain object."""
        seen = self.snapshot
        return Attributes(
            source=self.source,
            type=self.type,
            action=self.action,
            subject=self.subject,
            snapshot=Snapshot(
                state=seen.state,
                from_state=seen.from_state,
                labels=tuple(seen.labels),
                repo=seen.repo,
                author=seen.author,
                board=seen.board,
            ),
            reason=self.reason,
            run_id=self.run_id,
        )


def raw(collection: Collection[dict[str, Any]]) -> Collection[RawBSONDocument]:
    """Return a view of the collection that yields raw BSON."""
    return collection.with_options(codec_options=_RAW)


def decode(document: RawBSONDocument) -> dict[str, Any]:
    """Decode a document. Raises ValueError if it is malformed."""
    try:
        decoded = bson.decode(document.raw, CODEC)
    except (BSONError, UnicodeDecodeError, OverflowError) as error:
        raise ValueError(f"{type(error).__name__}: {error}"[:300]) from error
    whole: dict[str, Any] = _without_references(decoded) if b"$ref\0" in document.raw else decoded
    return whole


def _without_references(value: Any) -> Any:  # noqa: ANN401 - any decoded value
    """Restore the plain objects with $ref and $id keys that the driver decoded as DBRefs."""
    match value:
        case DBRef():
            return _without_references(dict(value.as_doc()))
        case dict():
            return {key: _without_references(item) for key, item in value.items()}
        case list():
            return [_without_references(item) for item in value]
        case _:
            return value


def decode_leniently(document: RawBSONDocument) -> dict[str, Any]:
    """Decode as much of a malformed document as possible to recover its ids. Return {} on failure."""
    try:
        return bson.decode(document.raw, _LENIENT)
    except (BSONError, UnicodeDecodeError, OverflowError):
        return {}


def readable(document: RawBSONDocument) -> dict[str, Any]:
    """Decode a document, replacing invalid UTF-8 if necessary."""
    try:
        return decode(document)
    except ValueError:
        with suppress(BSONError, OverflowError):
            return bson.decode(document.raw, _READABLE)
        return {}


def why_invalid(error: ValueError) -> str:
    """Summarize a validation error in one line."""
    if isinstance(error, ValidationError):
        first = error.errors(include_url=False, include_input=False)[0]
        place = ".".join(str(part) for part in first["loc"])
        return f"{place or 'document'}: {first['msg']}"[:300]
    return str(error)[:300]


def document_id(document: Mapping[str, Any]) -> str:
    """Return the document's `_id` as a string."""
    identity = document.get("_id")
    return identity if isinstance(identity, str) else repr(identity)
