"""Convert CloudEvents 1.0, from JSON or HTTP requests, to outbox events. No I/O.

The event has the source `cloudevents` and the CloudEvent's type and subject. Its `data` is the whole CloudEvent in JSON
format: all attributes and extensions, and `data` or `data_base64`. Subscriptions can match the extensions `action`,
`state`, `repo`, `author` and `labels` (comma-separated). `traceparent` and `tracestate` become the trace context.

JSON Lines are streamed. The other formats are read into memory, up to a size limit.
"""

from __future__ import annotations

import base64
import hashlib
import re
from datetime import UTC, datetime
from email.message import Message
from typing import TYPE_CHECKING, Any, BinaryIO
from urllib.parse import unquote_to_bytes

from cloudevents.core.exceptions import CloudEventValidationError
from cloudevents.core.v1.event import OPTIONAL_ATTRIBUTES, REQUIRED_ATTRIBUTES, CloudEvent
from pydantic_core import from_json

from outbox_core.common.limits import whole_milliseconds
from outbox_core.engine.model.effect import CLOUDEVENTS, Attributes, Snapshot
from outbox_core.errors import InvalidInputError
from outbox_core.events.append import check_event
from outbox_core.events.model import NewEvent
from outbox_core.sources.deliveries import named_headers
from outbox_core.sources.files import BYTE_ORDER_MARK, Line, first_byte, raw_lines, read_array

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from outbox_core.common.limits import Limits


MAX_BODY_BYTES = 10 * 1024 * 1024
"""Maximum size of a request body or a line. Sized for batches; the limit per event is much lower."""

_STRUCTURED = "application/cloudevents"
_BATCHED = "application/cloudevents-batch"
_HEADER_PREFIX = "ce-"
_DATA = "data"
_DATA_BASE64 = "data_base64"
_MATCHED = ("action", "state", "repo", "author", "labels")
_INT_BOUND = 2**31

# The characters allowed by RFC 3986.
_URI_REFERENCE = re.compile(r"[A-Za-z0-9\-._~:/?#\[\]@!$&'()*+,;=%]+", re.ASCII)
_ABSOLUTE = re.compile(r"[A-Za-z][A-Za-z0-9+.\-]*:.*", re.ASCII | re.DOTALL)
_WORD = r"[A-Za-z0-9!#$&^_.+\-]+"
_MEDIA_TYPE = re.compile(rf"{_WORD}/{_WORD}(\s*;.*)?", re.ASCII)
_TIME = re.compile(r"\d{4}-\d\d-\d\d[Tt]\d\d:\d\d:\d\d(\.\d+)?([Zz]|[+-]\d\d:\d\d)", re.ASCII)
_NAME = re.compile(r"[a-z0-9]+", re.ASCII)
# Control characters, surrogates and noncharacters.
_FORBIDDEN_CHARS = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff\ufdd0-\ufdef\ufffe\uffff]")
_TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(-.*)?", re.ASCII)


def event_id_of(source: str, id_: str) -> str:
    """Return the event id of a CloudEvent: the SHA-256 of its source, a space and its id.

    A source cannot contain a space, so the pair is unambiguous. The same source and id identify the same event.
    """
    return hashlib.sha256(f"{source} {id_}".encode()).hexdigest()


def read_json(value: object, limits: Limits) -> NewEvent:
    """Convert a parsed JSON CloudEvent. Raises InvalidInputError if it violates CloudEvents 1.0 or a limit."""
    if not isinstance(value, dict):
        raise InvalidInputError("a CloudEvent must be one JSON object")
    # Null attributes count as absent, but data may be null.
    fields = {name: item for name, item in value.items() if item is not None or name == _DATA}
    data = {name: fields.pop(name) for name in (_DATA, _DATA_BASE64) if name in fields}
    if data.get(_DATA) is not None and _DATA_BASE64 in data:
        raise InvalidInputError("the event has both data and data_base64; send only one")
    if _DATA_BASE64 in data:
        _require_base64(data[_DATA_BASE64])
    return _event(fields, data, limits)


def read_body(headers: Mapping[str, str], raw: bytes, limits: Limits) -> NewEvent:
    """Return the event of an HTTP request in structured or binary content mode.

    Header names are case-insensitive. Raises InvalidInputError as `read_json` does, and for a batch.
    """
    by_name = named_headers(headers, raw)
    kind = _content_type(by_name)
    if kind.startswith(_BATCHED):
        raise InvalidInputError("the body is a batch; use ingest_cloudevents")
    _require_size(raw)
    if not kind.startswith(_STRUCTURED):
        return _read_binary(by_name, raw, limits)
    _require_json_format(kind)
    return read_json(parse(raw), limits)


def read_bodies(headers: Mapping[str, str], raw: bytes, limits: Limits) -> list[NewEvent]:
    """Return the events of an HTTP request in any content mode, a batch included; an empty batch gives none.

    Raises InvalidInputError as `read_body` does; one invalid event rejects the whole batch.
    """
    by_name = named_headers(headers, raw)
    kind = _content_type(by_name)
    if not kind.startswith(_BATCHED):
        return [read_body(by_name, raw, limits)]
    _require_size(raw)
    _require_json_format(kind)
    batch = parse(raw)
    if not isinstance(batch, list):
        raise InvalidInputError("a batch must be a JSON array of CloudEvents")
    events: list[NewEvent] = []
    for number, item in enumerate(batch, 1):
        try:
            events.append(read_json(item, limits))
        except InvalidInputError as error:
            raise InvalidInputError(f"event {number}: {error}") from None
    return events


def parse(raw: bytes) -> object:
    """Parse JSON or raise InvalidInputError."""
    try:
        return from_json(raw, allow_inf_nan=False)
    except ValueError as error:
        raise InvalidInputError(f"not JSON: {error}") from None


def _read_binary(headers: Mapping[str, str], raw: bytes, limits: Limits) -> NewEvent:
    """Read the attributes from ce-* headers and the data from the body."""
    attributes: dict[str, Any] = {}
    for name, value in headers.items():
        if name.startswith(_HEADER_PREFIX):
            attributes[name.removeprefix(_HEADER_PREFIX)] = _unquoted(name, value)
    if not attributes:
        raise InvalidInputError(
            f"neither a Content-Type of {_STRUCTURED}+json nor ce-* headers; use structured or binary content mode"
        )
    # In binary mode, Content-Type carries this attribute.
    if "datacontenttype" in attributes:
        raise InvalidInputError("ce-datacontenttype is not allowed; use Content-Type")
    kind = headers.get("content-type", "")
    if kind:
        attributes["datacontenttype"] = kind
    return _event(attributes, _body_data(kind, raw), limits)


def _body_data(kind: str, raw: bytes) -> dict[str, Any]:
    """Convert a binary-mode body: JSON and text to `data`, anything else to `data_base64`."""
    if not raw:
        return {}
    if kind and _MEDIA_TYPE.fullmatch(kind) is None:
        raise InvalidInputError("Content-Type is not a media type; use for example application/json")
    media = Message()
    media["Content-Type"] = kind or "application/json"
    media_type = media.get_content_type()
    if media_type.endswith(("/json", "+json")):
        try:
            return {_DATA: parse(raw)}
        except InvalidInputError as error:
            if kind:
                raise InvalidInputError(f"the body should be {media_type}: {error}") from None
    elif media_type.startswith("text/"):
        try:
            return {_DATA: raw.decode(str(media.get_param("charset", "utf-8")))}
        except (LookupError, ValueError):
            pass
    return {_DATA_BASE64: base64.b64encode(raw).decode()}


def _event(attributes: dict[str, Any], data: dict[str, Any], limits: Limits) -> NewEvent:
    _require_conformance(attributes)
    time = attributes.get("time")
    by_name = {name: _as_text(attributes[name]) for name in _MATCHED if name in attributes}
    labels = tuple(label.strip() for label in by_name.pop("labels", "").split(",") if label.strip())
    event = NewEvent(
        event_id=event_id_of(attributes["source"], attributes["id"]),
        attributes=Attributes(
            source=CLOUDEVENTS,
            type=attributes["type"],
            action=by_name.pop("action", ""),
            subject=attributes.get("subject", ""),
            snapshot=Snapshot(labels=labels, **by_name),
        ),
        data={**attributes, **data},
        trace=_trace(attributes),
        occurred_at=None if time is None else _parse_time(time),
    )
    check_event(event, limits)
    return event


def _require_conformance(attributes: Mapping[str, Any]) -> None:
    """Raise InvalidInputError for the first violation of CloudEvents 1.0."""
    missing = [name for name in REQUIRED_ATTRIBUTES if name not in attributes]
    if missing:
        raise InvalidInputError(f"{', '.join(missing)} missing; a CloudEvent requires {', '.join(REQUIRED_ATTRIBUTES)}")
    for name, value in attributes.items():
        _require_attribute(name, value)
    # Validate a copy, because the library fills in defaults. A missing id was rejected above.
    checked = dict(attributes)
    if "time" in checked:
        checked["time"] = _parse_time(checked["time"])
    try:
        CloudEvent(checked)
    except CloudEventValidationError as error:
        raise InvalidInputError(_first_error(error)) from None
    if _URI_REFERENCE.fullmatch(attributes["source"]) is None:
        raise InvalidInputError("source is not a URI reference; percent-encode special characters")
    schema = attributes.get("dataschema")
    kind = attributes.get("datacontenttype")
    if schema is not None and not (_URI_REFERENCE.fullmatch(schema) and _ABSOLUTE.fullmatch(schema)):
        raise InvalidInputError("dataschema is not an absolute URI")
    if kind is not None and _MEDIA_TYPE.fullmatch(kind) is None:
        raise InvalidInputError("datacontenttype is not a media type; use for example application/json")


def _require_attribute(name: str, value: object) -> None:
    if _NAME.fullmatch(name) is None:
        raise InvalidInputError(f"{name[:40]!r} is not a valid attribute name; use a-z and 0-9")
    match value:
        case str():
            if _FORBIDDEN_CHARS.search(value):
                raise InvalidInputError(f"{name[:40]} contains a control character or invalid Unicode; remove it")
        case bool():
            pass
        case int():
            if not -_INT_BOUND <= value < _INT_BOUND:
                raise InvalidInputError(f"{name[:40]} is an integer beyond 32 bits; send it as a string")
        case _:
            raise InvalidInputError(f"{name[:40]} is not a string, integer or boolean; put it into data")
    if name in (*REQUIRED_ATTRIBUTES, *OPTIONAL_ATTRIBUTES) and not isinstance(value, str):
        raise InvalidInputError(f"{name} must be a string")


def _first_error(error: CloudEventValidationError) -> str:
    """Return the library's first error as one line."""
    messages: Iterable[str] = (str(item) for errors in error.errors.values() for item in errors)
    return " ".join(next(iter(messages), "invalid CloudEvent").split())


def _parse_time(text: str) -> datetime:
    """Parse RFC 3339 to UTC with the store's millisecond precision. A leap second becomes 59.999."""
    if _TIME.fullmatch(text) is None:
        raise InvalidInputError("time is not an RFC 3339 time; use for example 2026-11-30T15:00:00Z")
    try:
        parsed = datetime.fromisoformat(re.sub(r"^(.{17})60(\.\d+)?", r"\g<1>59.999", text.upper())).astimezone(UTC)
    except (ValueError, OverflowError):
        raise InvalidInputError("time is not a valid time in the years 1 to 9999") from None
    return whole_milliseconds(parsed)


def _trace(attributes: Mapping[str, Any]) -> dict[str, str]:
    """Return the trace context, or an empty dict if it is not in W3C format."""
    parent = _as_text(attributes.get("traceparent", ""))
    if _TRACEPARENT.fullmatch(parent) is None:
        return {}
    state = _as_text(attributes.get("tracestate", ""))
    return {"traceparent": parent} | ({"tracestate": state} if state else {})


def _as_text(value: object) -> str:
    """Return an attribute's canonical string encoding."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _require_base64(text: object) -> None:
    if not isinstance(text, str):
        raise InvalidInputError("data_base64 must be a string")
    try:
        base64.b64decode(text, validate=True)
    except ValueError:
        raise InvalidInputError("data_base64 is not Base64") from None


def _require_size(raw: bytes) -> None:
    if len(raw) > MAX_BODY_BYTES:
        raise InvalidInputError(f"the body is {len(raw):,} bytes, the limit is {MAX_BODY_BYTES:,}")


def _require_json_format(kind: str) -> None:
    """Reject other event formats, such as Avro, Protobuf and XML."""
    media = kind.partition(";")[0].strip()
    if media not in {_STRUCTURED, f"{_STRUCTURED}+json", _BATCHED, f"{_BATCHED}+json"}:
        raise InvalidInputError(f"the event format {media[:80]!r} is not supported; send JSON")


def _content_type(headers: Mapping[str, str]) -> str:
    return headers.get("content-type", "").strip().lower()


def _unquoted(name: str, value: str) -> str:
    """Decode the HTTP binding's quoting and percent-encoding."""
    text = value.strip()
    if len(text) > 1 and text[0] == text[-1] == '"':
        text = re.sub(r"\\(.)", r"\1", text[1:-1])
    try:
        return unquote_to_bytes(text.encode()).decode()
    except ValueError:
        raise InvalidInputError(f"the header {name[:40]} is not percent-encoded UTF-8") from None


def read_file(stream: BinaryIO, limits: Limits, *, max_bytes: int = MAX_BODY_BYTES) -> Iterator[Line]:
    """Yield each CloudEvent or its error, in order, from the start of a seekable stream.

    A file that starts with `[` is a batch, numbered from 1. Otherwise each line is an event, unless the whole file is
    one multi-line JSON object.
    """
    start = first_byte(stream)
    if start == b"[":
        yield from read_array(stream, max_bytes, lambda number, raw: _line(number, f"event {number}", raw, limits))
    elif start == b"{" and (document := _multiline_document(stream, max_bytes)) is not None:
        yield _line(1, "the event", document, limits)
    else:
        stream.seek(0)
        for number, raw, size in raw_lines(stream, max_bytes):
            if size > max_bytes:
                message = f"line {number}: {size:,} bytes, the limit is {max_bytes:,}"
                yield Line(number, InvalidInputError(message))
            elif raw.strip():
                yield _line(number, f"line {number}", raw, limits)


def _multiline_document(stream: BinaryIO, max_bytes: int) -> object | None:
    """Parse a file that is a single multi-line JSON value. Return None for any other file."""
    raw = stream.read(max_bytes + 1).removeprefix(BYTE_ORDER_MARK)
    if len(raw) > max_bytes or b"\n" not in raw.strip():
        return None
    try:
        return parse(raw)
    except InvalidInputError:
        return None


def _line(number: int, location: str, value: object, limits: Limits) -> Line:
    try:
        return Line(number, read_json(parse(value) if isinstance(value, bytes) else value, limits))
    except InvalidInputError as error:
        return Line(number, InvalidInputError(f"{location}: {error}"))
