"""Validate ids and join them into keys.

Ids match `[A-Za-z0-9._-]{1,64}`. Key parts are joined by `|`, which no id can contain. Parts that start with `#` are
reserved.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, Protocol, TypeAlias
from uuid import UUID

from outbox_core.common.limits import MAX_EVENT_ID_CHARS, MAX_ID_CHARS
from outbox_core.common.user_code import is_loaded_instance
from outbox_core.errors import InvalidInputError, InvariantError

ID_PATTERN = rf"[A-Za-z0-9._-]{{1,{MAX_ID_CHARS}}}"
_ID = re.compile(ID_PATTERN, re.ASCII)
_EVENT_ID = re.compile(rf"[A-Za-z0-9._:/@+=-]{{1,{MAX_EVENT_ID_CHARS}}}", re.ASCII)
_INT_BITS = 256
_JOIN = "|"

_PROJECTION = "#projection"
DEAD_EVENT = "#event"
TASKS = "#task"
"""The second part of a task's key, and its subscription id."""

LIBRARY_PREFIXES = ("celery.", "outbox.")
"""The beginnings of the names of tasks that are not the application's."""

OWN_TASKS = re.compile(r"^outbox\.(?!map$|starmap$)")
"""The names of the outbox's own tasks, except those that run the application's."""

ALL_TENANTS = "*"
"""The audit tenant for a bot paused across all tenants. It is not a valid tenant id."""


class _ObjectId(Protocol):
    @property
    def binary(self) -> bytes: ...


RANDOM_UUID = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?[47][0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}", re.IGNORECASE)
"""A UUID of version 4 or 7, which two tenants cannot choose independently."""

Id: TypeAlias = str | int | UUID | _ObjectId
"""An id as applications pass it. It is stored as a string."""


def as_id(value: Any) -> Any:  # noqa: ANN401 - other values are left for validation to refuse
    """Return an int, UUID or ObjectId as a string, and any other value unchanged."""
    if isinstance(value, str | bool):
        return value
    if isinstance(value, int):
        return str(int(value)) if value.bit_length() <= _INT_BITS else value
    return str(value) if is_object_id(value) or isinstance(value, UUID) else value


def is_object_id(value: object) -> bool:
    """Return whether `value` is a bson ObjectId, without importing the driver."""
    return is_loaded_instance(value, "bson.objectid", "ObjectId")


def is_event_id(text: object) -> bool:
    """Return whether `text` is a valid event id, which allows more characters than other ids."""
    return isinstance(text, str) and _EVENT_ID.fullmatch(text) is not None


def require_event_id(text: object, what: str = "event id") -> None:
    """Raise InvalidInputError unless `text` is a valid event id."""
    if not is_event_id(text):
        raise InvalidInputError(
            f"{what}: {text!r:.80} is not an id; use an int, a UUID, an ObjectId, "
            f"or up to {MAX_EVENT_ID_CHARS} of A-Z a-z 0-9 . _ - : / @ + ="
        )


def is_id(text: object) -> bool:
    """Return whether `text` is a valid id."""
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def encodable(text: str) -> str:
    """Return `text` with each lone surrogate as its escape, so that it can be stored and printed."""
    return text.encode(errors="backslashreplace").decode()


def is_text(word: str) -> bool:
    """Return whether `word` encodes as UTF-8. Python decodes invalid input bytes to surrogates, which do not."""
    try:
        word.encode()
    except UnicodeEncodeError:
        return False
    return True


def require_id(text: object, what: str) -> str:
    """Return `text` if it is a valid id; otherwise raise InvalidInputError naming `what`."""
    if not isinstance(text, str) or not is_id(text):
        raise InvalidInputError(
            f"{what}: {str(text)[:80]!r} is not an id; use up to {MAX_ID_CHARS} of A-Z a-z 0-9 . _ -"
        )
    return text


def require_own(tenant_id: str, named: str, what: str) -> None:
    """Raise InvariantError if one tenant's object was passed to another tenant's store."""
    if named != tenant_id:
        raise InvariantError(f"{what} of {named} was given to the handle of {tenant_id}")


def fitting_id(outside: str) -> str:
    """Return an external id unchanged if it is valid, otherwise its SHA-256 hex digest."""
    return outside if is_id(outside) else hashlib.sha256(outside.encode("utf-8", "surrogatepass")).hexdigest()


def task_bot_id(name: str) -> str:
    """Return the bot id of a task: its name, or the end of the name and a hash if the name is not a valid id."""
    return name if is_id(name) else f"{re.sub(r'[^A-Za-z0-9._-]', '_', name)[-55:]}-{fitting_id(name)[:8]}"


def is_built_in(name: str) -> bool:
    """Return whether a name is one of `OWN_TASKS`."""
    return OWN_TASKS.match(name) is not None


def join_key(*parts: str) -> str:
    """Join the parts of a key."""
    return _JOIN.join(parts)


def split_key(key: str) -> tuple[str, ...]:
    """Split a key into its parts."""
    return tuple(key.split(_JOIN))


def launch_key(tenant_id: str, event_id: str, sub_id: str) -> str:
    """Return the effect id of a launch. It omits the sequence number, which a restored database can reuse."""
    return join_key(tenant_id, event_id, sub_id)


def projection_key(tenant_id: str, event_id: str) -> str:
    """Return the effect id of a projection. Its last part cannot collide with a subscription id."""
    return join_key(tenant_id, event_id, _PROJECTION)


def dead_event_key(tenant_id: str, document_id: str) -> str:
    """Return the effect id of a dead event, based on its document id."""
    return join_key(tenant_id, DEAD_EVENT, document_id)


def task_key(tenant_id: str, task_id: str) -> str:
    """Return the effect id of a durable task."""
    return join_key(tenant_id, TASKS, task_id)


def effect_label(effect_id: str) -> str:
    """Return what a message calls the effect with this id. A task is called by its task id."""
    _tenant_id, is_task, task_id = effect_id.partition(join_key("", TASKS, ""))
    return f"task {task_id}" if is_task else f"effect {effect_id}"
