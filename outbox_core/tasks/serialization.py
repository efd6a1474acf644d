"""The stored text of a call: JSON, with the arguments inside it or encoded by another of kombu's serializers."""

from __future__ import annotations

import base64
import json
from itertools import chain
from typing import TYPE_CHECKING, Any

from celery.exceptions import SoftTimeLimitExceeded
from kombu import serialization
from kombu.exceptions import ContentDisallowed, DecodeError, EncodeError, SerializerNotInstalled
from kombu.utils import json as celery_json

from outbox_core.common.ids import is_object_id, split_key
from outbox_core.common.limits import EVENT_BYTES_CEILING, MAX_CALL_BYTES, MAX_CANVAS_BYTES
from outbox_core.common.payload import json_bytes
from outbox_core.common.pickles import former_modules
from outbox_core.common.redaction import MAX_ARGUMENT_DEPTH
from outbox_core.engine.model.call_messages import ENCODED
from outbox_core.engine.model.chunks import LARGE, Encoded, is_large, joined, listed_chunks, split, without_moved
from outbox_core.errors import DefinitiveError, InvalidInputError
from outbox_core.tasks.display import EMBEDDED, WITHOUT_CANVAS
from outbox_core.tasks.internals import has_kombus_json

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from outbox_core.common.limits import Limits

_CONTAINERS = (list, tuple, dict)
_SCALARS = (str, int, float)
_OPTIONS_BYTES = 64 * 1024
"""The room for a call's options beside arguments of the largest size."""

_EVENT_KEYS = frozenset({"event_id", "seq", "source", "type", "action", "subject", "data"})

_ITEMIZED = ("args", "kwargs", ENCODED)
_JSON = "application/json"
_UNSIGNED = frozenset({"json", "pickle", "msgpack", "yaml"})


class _Encoder(celery_json.JSONEncoder):
    def default(self, o: object) -> Any:
        if is_object_id(o):
            return {"__type__": "outbox.objectid", "__value__": str(o)}
        return super().default(o)  # type: ignore[no-untyped-call]


def _decode_object(value: dict[str, Any]) -> Any:
    if "__type__" not in value:
        return value
    if value["__type__"] == "outbox.objectid":
        from bson import ObjectId  # noqa: PLC0415 - creating an app does not need the driver

        return ObjectId(value["__value__"])
    return celery_json.object_hook(value)


_to_json = _Encoder(separators=(",", ":")).encode
_from_json = json.JSONDecoder(object_hook=_decode_object).decode


def encode_message(request: Mapping[str, Any], serializer: str, max_bytes: int, what: str = "") -> str:
    """Encode the fields of a request, which include `args` and `kwargs`. Raises InvalidInputError.

    `what` names the content in an error, if it is not a call.
    """
    text = _checked_json(_stored_fields(request, serializer, what), what)
    require_size(len(text), max_bytes, what)
    return text


def encode_call(
    request: Mapping[str, Any],
    serializer: str,
    limits: Limits,
    tenant_id: str,
    what: str = "",
    inline: int | None = None,
) -> Encoded:
    """Like `encode_message`, with the large values in chunks if the text is longer than `inline` or the usual limit.

    An event among the arguments does not count toward any limit. It was measured when it was published, possibly under
    another setting, and a serializer can make it many times larger.
    """
    fields = _stored_fields(request, serializer, what)
    text = _checked_json(fields, what)
    if len(text) > limits.max_event_bytes:
        _require_allowed_size(request, fields, text, serializer, limits, what)
    if len(text) <= (limits.max_event_bytes if inline is None else inline):
        return Encoded(text)
    encoded = split(fields, tenant_id, _ITEMIZED, _to_json)
    if len(encoded.text) > EVENT_BYTES_CEILING:
        raise InvalidInputError("the call has too many headers; pass them as an argument")
    return encoded


def split_message(text: str, tenant_id: str) -> Encoded:
    """Return the outline and the chunks of a text from `encode_message`."""
    return split(json.loads(text), tenant_id, _ITEMIZED, _to_json)


def _require_allowed_size(
    request: Mapping[str, Any], fields: Mapping[str, Any], text: str, serializer: str, limits: Limits, what: str
) -> None:
    if (rest := _without_event(request)) is not None:
        fields = _stored_fields(rest, serializer, what)
        text = _checked_json(fields, what)
    elif not limits.allows_large_calls:
        require_size(len(text), limits.max_event_bytes, what)
    require_large_size(fields, text, MAX_CANVAS_BYTES if any(map(request.get, EMBEDDED)) else MAX_CALL_BYTES, what)


def require_large_size(fields: Mapping[str, Any], text: str, most: int, what: str) -> None:
    """Like `require_size`, for a text that may go to chunks. `fields` are those of the text."""
    size = len(text) - (len(fields[ENCODED][2]) // 4 if ENCODED in fields else 0)  # Base64 adds a third.
    if size > most + _OPTIONS_BYTES:
        raise InvalidInputError(
            f"{what or 'the call'} is {size} bytes once serialized, above the limit of {most // 2**20} MiB; "
            f"{'return' if what else 'pass'} an id instead"
        )


def _without_event(request: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return a request without the first argument that is an event, or None if it has no such argument."""
    args = request["args"]
    kwargs = request["kwargs"]
    for index, value in enumerate(args):
        if _is_event(value):
            return {**request, "args": [*args[:index], *args[index + 1 :]]}
    for name, value in kwargs.items():
        if _is_event(value):
            return {**request, "kwargs": {**kwargs, name: None}}
    return None


def _is_event(value: object) -> bool:
    """Recognise an event by its keys, because a retry or a repeated call is built from decoded arguments."""
    if not isinstance(value, dict) or not value.keys() >= _EVENT_KEYS:
        return False
    try:
        return sum(json_bytes(item, "an event") for item in value.values()) <= EVENT_BYTES_CEILING + _OPTIONS_BYTES
    except InvalidInputError:
        return False


def _stored_fields(request: Mapping[str, Any], serializer: str, what: str) -> Mapping[str, Any]:
    return request if serializer == "json" and has_kombus_json() else _with_encoded_body(request, serializer, what)


def _checked_json(fields: Mapping[str, Any], what: str) -> str:
    try:
        text: str = _to_json(fields)
        if '"__type__"' in text:
            _from_json(text)
    except (TypeError, ValueError, RecursionError) as error:
        problem = f"{what or 'its arguments or options'} cannot be stored as JSON ({error!s:.200}); convert the value"
        raise InvalidInputError(problem) from None
    return text


def require_size(size: int, max_bytes: int, what: str) -> None:
    """Raise InvalidInputError if a stored text is too large. `what` names a result, and is empty for a call."""
    if size > max_bytes:
        raise InvalidInputError(
            f"{what or 'the call'} is {size} bytes as JSON, above OUTBOX_MAX_EVENT_BYTES ({max_bytes}); "
            f"{'return' if what else 'pass'} an id instead"
        )


def _with_encoded_body(request: Mapping[str, Any], serializer: str, what: str) -> dict[str, Any]:
    headers = dict(request)
    embedded = {name: headers.pop(name, None) for name in EMBEDDED}
    body = (headers.pop("args"), headers.pop("kwargs"), embedded)
    content_type, encoding, data = dump_body(body, serializer, what)
    if isinstance(data, str):
        data = data.encode(encoding)
    return {**headers, ENCODED: [content_type, encoding, base64.b64encode(data).decode()]}


def dump_body(body: object, serializer: str, what: str = "") -> tuple[str, str, bytes | str]:
    """Return the content type, encoding and data of a message body. Raises InvalidInputError."""
    try:
        dumped: tuple[str, str, bytes | str] = call_serializer(serialization.dumps, body, serializer)
    except SerializerNotInstalled as error:
        raise InvalidInputError(f"{error!s:.200}; register it with kombu, or choose another serializer") from None
    except EncodeError as error:
        raise InvalidInputError(
            f"{what or 'its arguments'} cannot be encoded by {serializer} ({error!s:.200})"
        ) from None
    return dumped


def call_serializer(function: Callable[..., Any], *args: object, **options: object) -> Any:
    """Call kombu's `dumps` or `loads`, but let a soft time limit pass, which they would report as invalid data."""
    try:
        return function(*args, **options)
    except (EncodeError, DecodeError) as error:
        if isinstance(error.__context__, SoftTimeLimitExceeded) and error.args == (error.__context__,):
            raise error.__context__ from None
        raise


def decode_message(text: str, app: Any, serializer: str) -> dict[str, Any]:
    """Return the fields of a request. Raises ContentDisallowed unless `accept_content` allows its format.

    `serializer` is the task's. Calls may have been stored as JSON whatever the app accepts, so those are refused
    only if that serializer may be one that signs or encrypts.
    """
    request = read_fields(text, app)
    if ENCODED not in request and serializer in _UNSIGNED:
        return request
    accepted = serialization.prepare_accept_content(app.conf.accept_content)  # type: ignore[no-untyped-call]
    if ENCODED not in request:
        if accepted is not None and _JSON not in accepted:
            raise ContentDisallowed(f"Refusing to deserialize untrusted content of type json ({_JSON})")
        return request
    content_type, encoding, data = request.pop(ENCODED)
    with former_modules():
        body = call_serializer(serialization.loads, base64.b64decode(data), content_type, encoding, accept=accepted)
    args, kwargs, embedded = body
    if request.pop(WITHOUT_CANVAS, False):
        embedded = {}
    # Every signature comes from the body, because only the body may be signed.
    return {**request, **{name: embedded.get(name) for name in EMBEDDED}, "args": args, "kwargs": kwargs}


def serializer_name(text: str, app: Any, usual: str) -> str:
    """Return the serializer of a stored call. Several may share a content type, so the `usual` one comes first."""
    registry = serialization.registry
    content_type = read_fields(text, app).get(ENCODED, [_JSON])[0]
    return usual if registry.name_to_type.get(usual) == content_type else str(registry.type_to_name[content_type])


def without_signatures(text: str, names: list[str], app: Any, usual_serializer: str) -> str:
    """Return a stored call without these EMBEDDED fields. A large one that is not JSON stays as it is."""
    fields = json.loads(text)
    if ENCODED not in fields:
        fields = {name: value for name, value in fields.items() if name not in names}
        if LARGE in fields:
            fields[LARGE] = [[field, key, ids] for field, key, ids in fields[LARGE] if field not in names]
        return _to_json(fields)
    if LARGE in fields:
        return text
    request = {**decode_message(text, app, usual_serializer), **dict.fromkeys(names)}
    return encode_message(request, serializer_name(text, app, usual_serializer), len(text))


class MissingChunkError(DefinitiveError):
    """A chunk of a large call or result is not stored."""


def read_fields(text: str, app: Any) -> dict[str, Any]:
    """Return the fields of a stored text, with the values in its chunks. Raises MissingChunkError or TransientError."""
    fields: dict[str, Any] = _from_json(text)
    if not is_large(text):
        return fields
    ids = listed_chunks(fields)
    texts = app.outbox.tenant(split_key(ids[0])[0]).effects.chunks(ids) if ids else {}
    if len(texts) < len(ids):
        raise MissingChunkError("a part of it is missing from the collection `chunks`")
    return joined(fields, texts, _from_json)


def decode_outline(text: str) -> dict[str, Any]:
    """Return the fields of a large call without reading its chunks, so with placeholders as arguments."""
    fields = without_moved(_from_json(text))
    if encoded := fields.pop(ENCODED, None):
        return {**fields, "args": [f"(encoded as {encoded[0]})"], "kwargs": {}}
    return fields


def require_shallow(*values: object) -> None:
    """Raise InvalidInputError if an item of one of these lists or dicts is nested deeper than MAX_ARGUMENT_DEPTH."""
    seen: set[int] = set()
    level: Iterable[Any] = values
    for _ in range(MAX_ARGUMENT_DEPTH + 2):
        containers = {id(one): one for one in level if isinstance(one, _CONTAINERS) and id(one) not in seen}
        if not containers:
            return
        seen.update(containers)
        level = chain.from_iterable(one.values() if isinstance(one, dict) else one for one in containers.values())
    raise InvalidInputError(f"a value is nested deeper than {MAX_ARGUMENT_DEPTH} levels; flatten it")


def without_object_ids(value: Any, within: tuple[int, ...] = ()) -> Any:
    """Return decoded arguments with each ObjectId as a string, which Celery's own serializer accepts."""
    if id(value) in within or len(within) > MAX_ARGUMENT_DEPTH + 1:  # A pickled cycle, or a call stored too deep.
        return "..."
    if isinstance(value, _SCALARS):
        return value
    within = (*within, id(value))
    if isinstance(value, dict):
        return {key: without_object_ids(item, within) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [without_object_ids(item, within) for item in value]
    return str(value) if is_object_id(value) else value


def read_headers(text: str) -> dict[str, Any]:
    """Return the fields of a request that this process has just encoded, without its arguments."""
    return {name: value for name, value in _from_json(text).items() if name not in {ENCODED, "args", "kwargs"}}
