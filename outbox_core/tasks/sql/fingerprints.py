"""Tell whether two calls of `run_once` are the same write. Values are read without running their lazy code.

- Numbers, strings, times, containers and ordinary objects are compared by their content before the first call.
- Functions, methods and partials are compared by their code and their captured or bound values, but not by globals.
- Saved objects of Django and SQLAlchemy are compared by primary key. Changes count only in the same Python object.
- Sessions, connections, cursors and a `BatchCall` are ignored, except the position of a cursor that is being read.
- Files and iterators are never the same.
- Objects whose content cannot be read, such as SQLAlchemy's expressions, are compared by identity.
"""

from __future__ import annotations

import sys
import weakref
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from operator import itemgetter
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import TYPE_CHECKING, Any
from uuid import UUID

from outbox_core.common.pickles import stored_module

if TYPE_CHECKING:
    from collections.abc import Callable

_MAX_DEPTH = 40
_MAX_OBJECT_DEPTH = 4

_PLAIN = frozenset({str, bytes, float, bool, type(None)})
_AS_TEXT = (str, int, float, complex, range, Decimal, UUID, date, time, timedelta, PurePath, Enum)

_TOOLS = (
    "asyncpg:Connection",
    "celery.app.base:Celery",
    "celery.app.task:Context",
    "django.db.backends.base.base:BaseDatabaseWrapper",
    "django.db.backends.utils:CursorWrapper",
    "django.utils.connection:ConnectionProxy",
    "logging:Logger",
    "outbox_core.tasks.outbox_base:OutboxBase",
    "outbox_core.engine.model.batches:BatchCall",
    "outbox_core.workflows.api:Steps",
    "outbox_core.workflows.api:AsyncSteps",
    "psycopg:AsyncCursor",
    "psycopg:AsyncTransaction",
    "psycopg:BaseConnection",
    "psycopg:Cursor",
    "psycopg:Transaction",
    "psycopg2.extensions:connection",
    "psycopg2.extensions:cursor",
    "sqlalchemy.engine:Connection",
    "sqlalchemy.engine:Engine",
    "sqlalchemy.engine:Transaction",
    "sqlalchemy.ext.asyncio:AsyncConnection",
    "sqlalchemy.ext.asyncio:AsyncSession",
    "sqlalchemy.ext.asyncio:async_scoped_session",
    "sqlalchemy.orm:Session",
    "sqlalchemy.orm:SessionTransaction",
    "sqlalchemy.orm:scoped_session",
)
"""These do not say what is written, and a repeated transaction may get new ones. Each BatchCall has its own receipt."""

_ROWS = ("asyncpg:Record", "sqlalchemy.engine:Row")

_STORED_MODULES = {
    "outbox_core.admin.dead_letters": "outbox_core.effects.dead_letters",
    "outbox_core.engine.limits.quotas": "outbox_core.effects.quotas",
    "outbox_core.engine.model.batches": "outbox_core.effects.batches",
    "outbox_core.engine.model.effect": "outbox_core.effects.model",
    "outbox_core.engine.pauses.scopes": "outbox_core.effects.pauses",
}
"""Stored receipts depend on the module of each argument's class, such as those inside an `Event`.

They use these names instead of those of `stored_module`.
"""

_NEWER_FLAGS = {"outbox_core.engine.limits.quotas": ("per_key", "until")}
"""They also depend on its attributes. Some stored receipts lack these, so each counts only if it is set."""

_DERIVED = {
    "outbox_core.engine.model.effect": (
        "has_followers", "lasting_permit", "held_keys", "unique_key", "awaits_key", "holds_lock", "is_overdue",
        "position", "awaits_relay", "beginning",
    ),
    "outbox_core.engine.pauses.scopes": ("is_automatic",),
}  # fmt: skip
"""Some stored receipts lack these attributes, and they are set on stored objects too, so they never count."""


class Fingerprint:
    """A snapshot of a value. An object whose content cannot be read matches only itself."""

    __slots__ = ("_opaque", "_records", "digest")

    def __init__(self, value: object) -> None:
        reader = _Reader()
        self.digest = _digest(reader.read(value, _MAX_DEPTH, _MAX_OBJECT_DEPTH))
        self._opaque = tuple(map(_reference, reader.opaque))
        self._records = tuple((_reference(record), fields) for record, fields in reader.records)

    @property
    def has_records(self) -> bool:
        """Whether the value contains saved objects of an ORM."""
        return bool(self._records)

    def matches(self, other: Fingerprint) -> bool:
        """Return whether the values are the same. A record may have been loaded again, but not changed in place."""
        if (self.digest, len(self._opaque)) != (other.digest, len(other._opaque)):
            return False
        if not all(map(_is_same, self._opaque, other._opaque)):
            return False
        pairs = zip(self._records, other._records, strict=False)
        return not any(_is_same(one, two) and fields != others for (one, fields), (two, others) in pairs)


class _Reader:
    """Describes a value as text. What the text leaves out is collected in `opaque` and `records`."""

    def __init__(self) -> None:
        self.opaque: list[object] = []
        self.records: list[tuple[object, str]] = []
        self._tools = _loaded(*_TOOLS)
        self._cursors = _loaded(*(path for path in _TOOLS if "cursor" in path.lower()))
        self._sequences = (list, tuple, deque, *_loaded(*_ROWS))
        self._tasks = _loaded("celery.app.task:Task")
        self._models = _loaded("django.db.models:Model")
        self._seen: dict[int, tuple[object, str]] = {}
        """Each value is kept, so that its id is not reused."""

    def read(self, value: Any, depth: int, objects: int) -> str:
        """`depth` limits the nesting of all values, and `objects` that of objects with attributes."""
        kind = type(value)  # `isinstance` would evaluate a lazy object.
        if kind in _PLAIN:
            return repr(value)
        if kind is int:
            return hex(value)
        if issubclass(kind, _AS_TEXT):
            return f"{kind.__name__}({str(value)!r})"
        if issubclass(kind, self._tools):
            return (
                f"cursor at {value.rownumber}" if issubclass(kind, self._cursors) and _is_half_read(value) else "tool"
            )
        if id(value) not in self._seen:
            self._seen[id(value)] = (value, "cycle")
            self._seen[id(value)] = (value, _digest(self._content(value, depth - 1, objects)))
        return self._seen[id(value)][1]

    def _content(self, value: Any, depth: int, objects: int) -> str:
        kind = type(value)
        read = partial(self.read, depth=depth, objects=objects)
        if depth == 0:
            return self._identity(value)
        if issubclass(kind, self._sequences):
            return f"[{','.join(map(read, tuple(value)))}]"
        if issubclass(kind, set | frozenset):
            return f"<{','.join(sorted(map(read, tuple(value))))}>"
        if issubclass(kind, dict):
            items = sorted(((read(key), item) for key, item in tuple(value.items())), key=itemgetter(0))
            return "{" + ",".join(f"{key}:{read(item)}" for key, item in items) + "}"
        parts = [value.name] if issubclass(kind, self._tasks) else _parts(value)
        if parts is not None:
            return f"{kind.__name__}({','.join(map(read, parts))})"
        return self._object(value, depth, objects)

    def _object(self, value: object, depth: int, objects: int) -> str:
        fields = _attributes(value)
        if fields is None or objects == 0:
            return self._identity(value)
        module = stored_module(type(value))
        unset = [name for name in _NEWER_FLAGS.get(module, ()) if not fields.get(name)]
        for name in (*unset, *_DERIVED.get(module, ())):
            fields.pop(name, None)
        key, fields = self._as_record(value, fields)
        content = self.read(fields, depth, objects - 1) if key is None else self._record(value, key, fields, depth)
        return f"{_STORED_MODULES.get(module, module)}.{type(value).__qualname__}({content})"

    def _as_record(self, value: Any, fields: dict[str, Any]) -> tuple[object, dict[str, Any]]:
        """Return the primary key of an ORM's saved object, or None, and the attributes that hold its data."""
        if issubclass(type(value), self._models) and "_state" in fields:
            return (None if fields.pop("_state").adding else value.pk), fields
        state = fields.pop("_sa_instance_state", None)
        if state is None or state.identity is None:
            return None, fields
        # The session expires and loads attributes at any time, so only the changed ones count.
        return state.identity, {name: fields.get(name) for name in state.committed_state}

    def _record(self, value: object, key: object, fields: dict[str, Any], depth: int) -> str:
        self.records.append((value, _Reader().read(fields, depth, 0)))
        return self.read(key, depth, 1)

    def _identity(self, value: object) -> str:
        self.opaque.append(value)
        return type(value).__qualname__


def _is_half_read(cursor: Any) -> bool:
    return bool(cursor.description) and 0 < (cursor.rownumber or 0) < cursor.rowcount


def _parts(value: Any) -> list[object] | None:  # noqa: PLR0911 - one case for each built-in type
    """Return what makes up a function or a buffer, or None for any other value."""
    kind = type(value)
    if kind is FunctionType:
        return [value.__module__, value.__code__, value.__defaults__, value.__kwdefaults__, value.__closure__]
    if kind is CodeType:
        return [value.co_qualname, value.co_code, value.co_consts, value.co_names]
    if kind is CellType:
        with suppress(ValueError):  # The variable has no value yet.
            return [value.cell_contents]
        return []
    if kind is MethodType:
        return [value.__func__, value.__self__]
    if kind is BuiltinFunctionType:
        return [value.__name__, value.__self__]
    if issubclass(kind, partial):
        return [value.func, value.args, value.keywords]
    if issubclass(kind, ModuleType):
        return [value.__name__]
    if issubclass(kind, type):
        return [stored_module(value), value.__qualname__]
    return [bytes(value)] if issubclass(kind, bytes | bytearray | memoryview) else None


def _attributes(value: object) -> dict[str, Any] | None:
    """Return a copy of an object's attributes, or None if it has other state, as a file or an iterator does."""
    classes = [vars(one) for one in type(value).__mro__[:-1] if one is not SimpleNamespace]
    if any(type(one.get("__new__")) is BuiltinFunctionType for one in classes):
        return None
    fields: dict[str, Any] = {}
    has_attributes = False
    with suppress(AttributeError):
        fields.update(object.__getattribute__(value, "__dict__"))
        has_attributes = True
    for members in (one for one in classes if "__slots__" in one):
        for name, member in members.items():
            if type(member) is MemberDescriptorType:
                has_attributes = True
                with suppress(AttributeError):
                    fields[name] = member.__get__(value)
    return fields if has_attributes else None


def _loaded(*paths: str) -> tuple[type, ...]:
    """Return those of the classes whose modules the application has imported."""
    names = (path.split(":") for path in paths)
    found = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return tuple(one for one in found if one is not None)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]


def _reference(value: object) -> Callable[[], object]:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def _is_same(one: Callable[[], object], other: Callable[[], object]) -> bool:
    """An iterator or a file gives something else each time that it is read."""
    value = one()
    return value is not None and value is other() and not issubclass(type(value), Iterator | AsyncIterator)
