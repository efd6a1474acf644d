"""The rows in which calls and signals wait in the application's PostgreSQL until a worker relays them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from outbox_core.common.ids import require_event_id, require_id
from outbox_core.effects.chords import ChordStarted, Member, MemberAdded
from outbox_core.effects.flow import OrderingKey
from outbox_core.effects.model import NewTask, Unique
from outbox_core.effects.places import Place
from outbox_core.effects.steps import Signal
from outbox_core.errors import DefinitiveError, InvalidInputError, InvariantError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractAsyncContextManager, AbstractContextManager

    from outbox_core.effects.chords import ChordWrite

FORMAT = 1
MAX_ROW_BYTES = 10_000_000
"""The table's check constraint."""

_SQL_LIBRARIES = frozenset({"psycopg", "psycopg2", "psycopg_pool", "asyncpg", "sqlite3", "sqlalchemy", "django"})


class SqlRow(NamedTuple):
    """A committed row. `age` is measured by PostgreSQL's clock."""

    row_id: int
    payload: str
    age: timedelta


class Backlog(NamedTuple):
    """The committed rows that wait for the relay, and the age of the first."""

    rows: int
    oldest: timedelta


class SqlCalls(Protocol):
    """The table of calls. Every method may raise TransientError."""

    def insert(self, session: object, payloads: Sequence[str]) -> None:
        """Add rows in a caller's transaction. Raises InvalidInputError or ConfigurationError if it is unsuitable."""

    def deferring(self, session: object, *, awaits: bool) -> AbstractAsyncContextManager[None]:
        """Let `insert` take an asynchronous session. `awaits` means that the block may use the session too."""

    def taken(self, limit: int) -> AbstractContextManager[Sequence[SqlRow]]:
        """Yield the first rows, and delete them unless the block raises. Yields none while another relay has any."""

    def backlog(self) -> Backlog:
        """Count the rows."""


@dataclass(frozen=True, slots=True)
class SqlSignal:
    """A signal for a task of `tenant_id` or, if that is None, of the sender's `own_tenant` or the only one with it."""

    task_id: str
    signal: Signal
    tenant_id: str | None
    own_tenant: str


def is_sql_session(session: object) -> bool:
    """Return whether a session belongs to a SQL library, without importing any."""
    return any(cls.__module__.partition(".")[0] in _SQL_LIBRARIES for cls in type(session).__mro__)


def encode_calls(tasks: Sequence[NewTask]) -> Iterator[str]:
    """Yield a row for each call, or one for all if they include a chord, which must be stored whole."""
    groups = [tasks] if any(task.chord_write for task in tasks) else [[task] for task in tasks]
    for group in groups:
        yield _payload(calls=[_call_fields(task) for task in group])


def encode_signal(sent: SqlSignal) -> str:
    """Return the row of a signal."""
    signal = sent.signal
    return _payload(signal=[sent.task_id, signal.signal_id, signal.name, signal.value, sent.tenant_id, sent.own_tenant])


def _payload(**content: object) -> str:
    text = json.dumps({"format": FORMAT, **content}, separators=(",", ":"))
    if len(text) > MAX_ROW_BYTES:
        raise InvalidInputError(
            f"the calls are {len(text)} bytes as JSON, above {MAX_ROW_BYTES} in a SQL transaction; "
            "call a task that starts the chord"
        )
    return text


def _call_fields(task: NewTask) -> dict[str, Any]:
    """Fields with their default values are left out."""
    unique = task.unique
    fields = {
        "tenant_id": task.tenant_id,
        "task_id": task.task_id,
        "bot_id": task.bot_id,
        "message": task.message,
        "queue": task.queue,
        "rank": task.rank,
        "retries": task.retries,
        "due": task.due.isoformat() if isinstance(task.due, datetime) else task.due.total_seconds(),
        "replaces": task.replaces,
        "members": task.members,
        "chord": task.chord_write and _chord_fields(task.chord_write),
        "key": task.key and [task.key.name, task.key.blocks],
        "unique": unique
        and [unique.key, unique.until_finished, _seconds(unique.debounce), _seconds(unique.debounce_max)],
        "place": task.place and task.place._asdict(),
        "trace": dict(task.trace),
    }
    return {name: value for name, value in fields.items() if value}


def _chord_fields(write: ChordWrite) -> dict[str, Any]:
    match write:
        case ChordStarted(chord_id, body, shape, place):
            return {"id": chord_id, "body": body, "shape": shape, "place": place and place._asdict()}
        case MemberAdded(chord_id, task_id):
            return {"id": chord_id, "added": task_id}
        case _:
            raise InvariantError("a chord's outcome cannot be stored in a SQL transaction")


def _seconds(duration: timedelta | None) -> float | None:
    return None if duration is None else duration.total_seconds()


def decode_row(payload: str, age: timedelta) -> list[NewTask] | SqlSignal:
    """Read a row that was written `age` ago. Raises DefinitiveError if it is damaged, or of a later format."""
    try:
        content = json.loads(payload)
        if content["format"] != FORMAT:
            raise DefinitiveError(f"the row has format {content['format']!r:.20}; upgrade the workers, then retry it")
        if "signal" not in content:
            return [_call(fields, age) for fields in content["calls"]]
        task_id, signal_id, name, value, tenant_id, own_tenant = content["signal"]
        return SqlSignal(_text(task_id), Signal(_text(signal_id), _text(name), _text(value)), tenant_id, own_tenant)
    except (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError) as error:
        raise DefinitiveError(f"the row cannot be read: {type(error).__name__}: {error!s:.200}") from None


def _call(fields: dict[str, Any], age: timedelta) -> NewTask:
    """A countdown and `expires` in seconds run from the call, not from the relay."""
    due = fields.get("due", 0)
    require_event_id(fields["task_id"], "task_id")
    return NewTask(
        tenant_id=require_id(fields["tenant_id"], "tenant"),
        task_id=fields["task_id"],
        bot_id=require_id(fields["bot_id"], "task name"),
        message=_aged(_text(fields["message"]), age),
        queue=_text(fields.get("queue", "")),
        rank=int(fields.get("rank", 0)),
        retries=int(fields.get("retries", 0)),
        due=datetime.fromisoformat(due) if isinstance(due, str) else max(timedelta(0), timedelta(seconds=due) - age),
        replaces=bool(fields.get("replaces")),
        relayed=True,
        members=tuple(Member(*member) for member in fields.get("members", ())),
        chord_write=_chord_write(fields["chord"]) if "chord" in fields else None,
        key=OrderingKey(*fields["key"]) if "key" in fields else None,
        unique=_unique(*fields["unique"]) if "unique" in fields else None,
        place=Place(**fields["place"]) if "place" in fields else None,
        trace=dict(fields.get("trace", {})),
    )


def _aged(message: str, age: timedelta) -> str:
    if '"expires"' not in message:
        return message
    request = json.loads(message)
    if isinstance(request.get("expires"), float):
        request["expires"] -= age.total_seconds()
    return json.dumps(request, separators=(",", ":"))


def _chord_write(fields: dict[str, Any]) -> ChordWrite:
    if "added" in fields:
        return MemberAdded(_text(fields["id"]), _text(fields["added"]))
    place = Place(**fields["place"]) if fields["place"] else None
    return ChordStarted(_text(fields["id"]), _text(fields["body"]), fields["shape"], place)


def _unique(key: str, until_finished: bool, debounce: float | None, debounce_max: float) -> Unique:  # noqa: FBT001 - a stored list
    return Unique(
        key=_text(key),
        until_finished=until_finished,
        debounce=None if debounce is None else timedelta(seconds=debounce),
        debounce_max=timedelta(seconds=debounce_max),
    )


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("a field is not text")
    return value
