"""Decode BSON one document at a time, so that a malformed one affects no others."""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.dbref import DBRef
from bson.decimal128 import Decimal128
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from outbox_core.engine.mongo.client import CODEC, TOLERANT

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from pymongo.collection import Collection

_LENIENT = CodecOptions[dict[str, Any]](
    document_class=dict, datetime_conversion=DatetimeConversion.DATETIME_MS, unicode_decode_error_handler="replace"
)
_RAW = CodecOptions(document_class=RawBSONDocument)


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
            return bson.decode(document.raw, TOLERANT)
        return {}


def whole_number(number: object) -> int | None:
    """Convert a stored number to int. Return None if it is not a whole number.

    The unique index treats 2, 2.0 and decimal 2 as equal, so any of them occupies the sequence number.
    """
    exact = number.to_decimal() if isinstance(number, Decimal128) else number
    if not isinstance(exact, int | float | Decimal):
        return None
    try:
        whole = int(exact)
    except (ValueError, OverflowError):  # NaN or infinity.
        return None
    return whole if whole == exact else None


def ids_of(documents: Iterable[Mapping[str, Any]]) -> list[Any]:
    """Return the stored ids, which are not strings in damaged documents."""
    return [document["_id"] for document in documents]
