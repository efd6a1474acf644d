"""Encode the exception of a step, so that a later run takes the same branches as the one that caught it.

A part that the serializer cannot keep exactly is stored as a description, from which `StoredPart` answers.
"""

from __future__ import annotations

import json
from contextlib import suppress
from enum import Enum
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.pickles import stored_module
from outbox_core.common.redaction import is_secret, without_values
from outbox_core.common.user_code import SuppressErrors
from outbox_core.engine.workflows.finality import FINALITY, Finality
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.serialization import encode_message
from outbox_core.tasks.values.encoding import decode_value

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    Node = dict[str, Any]

_T = TypeVar("_T")

_MAX_PART_BYTES = 10_000
_MAX_NODE_BYTES = 40_000
_MAX_REPR_CHARS = 1_000
_MAX_DEPTH = 3
_MAX_ITEMS = 100
_COLLECTIONS: Mapping[str, type[Any]] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_STATUS = ("status_code", "status")
_PROPERTIES = (
    *_STATUS, "ok", "reason", "reason_phrase", "is_success", "is_redirect", "is_error", "is_client_error",
    "is_server_error", "method", "url", "code", "sqlstate", "constraint_name",
)  # fmt: skip


def encode_error(
    app: Any, serializer: str, error: BaseException, finality: Finality = Finality.NONE, hidden: Sequence[str] = ()
) -> str:
    """Encode an exception's classes, arguments, attributes and cause, with the `hidden` strings masked."""
    return _Encoder(app, serializer, hidden).error(error, 0, {FINALITY: finality.value} if finality else None)


def decode_error(app: Any, serializer: str, text: str) -> Exception:
    """Build an exception of the first stored class that this process has, without importing or calling `__init__`.

    Calling the class with its `args` fails for many exceptions, and the task's `except` would then take another branch.
    """
    return _Decoder(app, serializer).error(text)


def decode_errors(app: Any, serializer: str, texts: Iterable[str]) -> list[Exception]:
    """Like `decode_error`, but look up this process's exception classes only once."""
    return list(map(_Decoder(app, serializer).error, texts))


class StoredPart:
    """Stands for a part of a caught exception in later runs. Reading what was not kept raises InvalidInputError."""

    def __init__(self, node: Node, attributes: Mapping[str, Any], items: Mapping[Any, Any] | None) -> None:
        self._node = node
        self._attributes = attributes
        self._items = items

    def __repr__(self) -> str:
        return str(self._node["repr"])

    def __str__(self) -> str:
        return str(self._node.get("str", self._node["repr"]))

    def __bool__(self) -> bool:
        if "truth" not in self._node:
            raise self._not_kept("its truth value")
        return bool(self._node["truth"])

    def __eq__(self, other: object) -> bool:
        if other is None or other is self:
            return other is self
        raise self._not_kept("its value")

    def __hash__(self) -> int:
        return id(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # Such as the hooks that pickle and loggers look for.
            raise AttributeError(name)
        if name in self._attributes:
            return self._attributes[name]
        if name == "json" and "text" in self._attributes:
            return lambda **options: json.loads(self._attributes["text"], **options)
        if name in {"keys", "values", "items"}:
            return getattr(self._kept_items(), name)
        raise self._not_kept(f"the attribute {name!r}")

    def __iter__(self) -> Iterator[Any]:
        return iter(self._kept_items())

    def __len__(self) -> int:
        return len(self._kept_items())

    def __contains__(self, key: object) -> bool:
        return self._key(key) in self._kept_items()

    def __getitem__(self, key: object) -> Any:
        return self._kept_items()[self._key(key)]

    def get(self, key: object, default: object = None) -> Any:
        """Return an item, as a dict does."""
        return self._kept_items().get(self._key(key), default)

    def _key(self, key: object) -> object:
        if not isinstance(key, str):
            return key
        if key.lower() in self._node.get("secret", ()):
            raise self._not_kept(f"the item {key!r}")
        if not self._node.get("ignores_case"):
            return key
        return next((one for one in self._kept_items() if str(one).lower() == key.lower()), key)

    def _kept_items(self) -> Mapping[Any, Any]:
        if self._items is None:
            raise self._not_kept("its content")
        return self._items

    def _not_kept(self, what: str) -> InvalidInputError:
        return InvalidInputError(
            f"{self!r:.80} is part of an exception that an earlier run caught, and {what} was not kept; "
            "read it inside the step's function, and return what the task needs"
        )


class _Encoder:
    def __init__(self, app: Any, serializer: str, hidden: Sequence[str]) -> None:
        self._app = app
        self._serializer = serializer
        self._hidden = hidden

    def error(self, error: BaseException, depth: int, added: Mapping[str, object] | None = None) -> str:
        """Encode an error. `arguments` and `attributes` list every value, with the `repr` of those in `parts`."""
        arguments = error.args
        attributes = {**vars(error), **(added or {})}
        if isinstance(error, OSError) and error.filename is not None:
            arguments = (*arguments, error.filename)
        stored: dict[str, Any] = {
            "classes": [_class_name(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
            "args": [self._shown(argument) for argument in error.args],
            "arguments": [self._or_repr(argument) for argument in arguments],
            "attributes": {name: self._or_repr(value) for name, value in attributes.items()},
        }
        parts = {**{str(index): one for index, one in enumerate(arguments)}, **attributes}
        if isinstance(error, ExceptionGroup):
            stored["exceptions"] = [self.error(member, depth) for member in error.exceptions]
            del parts["1"]
        if isinstance(error.__cause__, Exception) and depth < _MAX_DEPTH:
            stored["cause"] = self.error(error.__cause__, depth + 1)
        nodes = {name: self._bounded(value, depth + 1) for name, value in parts.items()}
        stored["parts"] = {name: node for name, node in nodes.items() if "encoded" not in node}
        return json.dumps(stored)

    def _encode(self, value: object, max_bytes: int = _MAX_PART_BYTES) -> str:
        """Mask and encode a value. Raises InvalidInputError if it has a secret and is not text, so it is described."""
        if isinstance(value, str):
            value = without_values(value, self._hidden)
        elif isinstance(value, bytes):
            text = without_values(value.decode(errors="surrogateescape"), self._hidden)
            value = text.encode(errors="surrogateescape")
        elif self._hidden and self._has_secret(value):
            raise InvalidInputError("the value contains a secret")
        return encode_message({"args": [value], "kwargs": {}}, self._serializer, max_bytes)

    def _has_secret(self, value: object) -> bool:
        with SuppressErrors():  # `__repr__` and `__str__` are user code.
            text = f"{value!r} {value} {getattr(value, '__dict__', '')}"
            return without_values(text, self._hidden) != text
        return True

    def _shown(self, value: object) -> str:
        return without_values(value if isinstance(value, str) else repr(value), self._hidden)[:_MAX_REPR_CHARS]

    def _or_repr(self, value: object) -> str:
        try:
            return self._encode(value)
        except InvalidInputError:
            return self._encode(self._shown(value), 10 * _MAX_PART_BYTES)

    def _bounded(self, value: object, depth: int) -> Node:
        with SuppressErrors():  # Any method of the value is user code.
            node = self._node(value, depth)
            if len(json.dumps(node)) <= _MAX_NODE_BYTES:
                return node
        return {"repr": self._shown(value)}

    def _node(self, value: Any, depth: int) -> Node:  # noqa: PLR0911 - one for each kind of value
        if isinstance(value, StoredPart):
            return value._node  # noqa: SLF001 - the same module
        if encoded := self._exactly(value):
            return {"encoded": encoded}
        if isinstance(value, Enum):
            return {"enum": _class_name(type(value)), "name": value.name, "repr": self._shown(value)}
        if depth > _MAX_DEPTH:
            return {"repr": self._shown(value)}
        if isinstance(value, Exception):
            return {"error": self.error(value, depth)}
        if type(value) in _COLLECTIONS.values() and len(value) <= _MAX_ITEMS:
            return {"collection": type(value).__name__, "members": [self._node(one, depth + 1) for one in value]}
        if type(value) is dict and len(value) <= _MAX_ITEMS:
            return {"dict": [[self._node(one, depth + 1) for one in pair] for pair in value.items()]}
        return self._object(value, depth)

    def _exactly(self, value: object) -> str:
        """Return the encoded value if it is decoded unchanged, and otherwise ""."""
        with SuppressErrors():  # Encoding and comparing the value run user code.
            encoded = self._encode(value)
            decoded = decode_value(self._app, self._serializer, encoded)
            if type(decoded) is type(value) and (not isinstance(value, list | dict) or decoded == value):
                return encoded
        return ""

    def _object(self, value: Any, depth: int) -> Node:
        node: Node = {"repr": self._shown(value), "str": self._shown(str(value))}
        with SuppressErrors():  # `__bool__` is user code.
            node["truth"] = bool(value)
        attributes = {name: self._node(one, depth + 1) for name, one in _readable(value).items()}
        node["attributes"] = {name: one for name, one in attributes.items() if one.keys() != {"repr"}}
        pairs = list(value.items()) if callable(getattr(type(value), "items", None)) else None
        if pairs is not None and len(pairs) <= _MAX_ITEMS:
            node["secret"] = [str(key).lower() for key, _ in pairs if is_secret(key)]
            if node["secret"]:
                node["repr"] = node["str"] = f"<{type(value).__name__}>"
            kept = [pair for pair in pairs if not is_secret(pair[0])]
            node["items"] = [[self._node(one, _MAX_DEPTH) for one in pair] for pair in kept]
            node["ignores_case"] = all(isinstance(key, str) and key.swapcase() in value for key, _ in pairs)
        return node


def _readable(value: object) -> dict[str, Any]:
    """Return an object's plain attributes. Only a response has its headers and body, because a request's are secret."""
    own = getattr(value, "__dict__", {})
    found = {name: one for name, one in own.items() if isinstance(one, str | int | float | Enum | None)}
    names = list(_PROPERTIES)
    if any(hasattr(value, name) for name in _STATUS):
        names.append("headers")
        body = own.get("_content")  # Unless it has been read, `text` would wait for the network.
        if isinstance(body, bytes) and len(body) < _MAX_PART_BYTES // 2:
            names += ["text", "content"]
    else:
        found.pop("body", None)
    for name in names:
        with SuppressErrors():  # A property is user code.
            found[name] = getattr(value, name)
    return {name: one for name, one in found.items() if not (name.startswith("_") or is_secret(name) or callable(one))}


class _Decoder:
    def __init__(self, app: Any, serializer: str) -> None:
        self._app = app
        self._serializer = serializer

    @cached_property
    def _classes(self) -> dict[str, type[Exception]]:
        return {_class_name(cls): cls for cls in _subclasses(Exception)}

    def error(self, text: str) -> Exception:
        stored = json.loads(text)
        nodes = stored.get("parts", {})

        def part(name: object, encoded: str) -> Any:
            return self._value(nodes.get(str(name), {"encoded": encoded}))

        arguments = [part(index, encoded) for index, encoded in enumerate(stored["arguments"])]
        attributes = {name: part(name, encoded) for name, encoded in stored["attributes"].items()}
        if "exceptions" in stored:
            arguments = [*arguments[:1], [self.error(member) for member in stored["exceptions"]]]
        error = _rebuilt(filter(None, map(self._classes.get, stored["classes"])), arguments, attributes)
        if "cause" in stored:
            error.__cause__ = self.error(stored["cause"])
        return error

    def _value(self, node: Node) -> Any:
        if "encoded" in node:
            return decode_value(self._app, self._serializer, node["encoded"])
        if "error" in node:
            return self.error(node["error"])
        if "collection" in node:
            return _COLLECTIONS[node["collection"]](map(self._value, node["members"]))
        if "dict" in node:
            return self._pairs(node["dict"])
        for cls in _subclasses(Enum) if "enum" in node else ():
            if _class_name(cls) == node["enum"] and node["name"] in cls.__members__:
                return cls[node["name"]]
        attributes = {name: self._value(one) for name, one in node.get("attributes", {}).items()}
        return StoredPart(node, attributes, self._pairs(node["items"]) if "items" in node else None)

    def _pairs(self, pairs: list[list[Node]]) -> dict[Any, Any]:
        return {self._value(key): self._value(item) for key, item in pairs}


def _rebuilt(classes: Iterable[type[Exception]], arguments: list[Any], attributes: Mapping[str, Any]) -> Exception:
    for cls in classes:
        with suppress(TypeError, ValueError, AttributeError):
            error = cls.__new__(cls, *arguments)
            error.args = error.args or tuple(arguments)
            vars(error).update(attributes)
            return error
    return Exception(*arguments)


def _class_name(cls: type) -> str:
    return f"{stored_module(cls)}.{cls.__qualname__}"


def _subclasses(cls: type[_T]) -> Iterator[type[_T]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
