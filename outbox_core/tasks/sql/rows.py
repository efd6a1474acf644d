"""The rows in which calls, signals and events wait in the application's PostgreSQL until a worker relays them."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from outbox_core.common.ids import require_event_id, require_id, split_key
from outbox_core.common.limits import MAX_CANVAS_BYTES
from outbox_core.engine.keys.named import NAMED, named_field, read_named
from outbox_core.engine.keys.staged import RELAY
from outbox_core.engine.keys.unique import read_unique, unique_fields
from outbox_core.engine.limits.charges import CHARGES, charge_fields, read_charges
from outbox_core.engine.model.chunks import Chunk, distinct, packed, split, unpacked
from outbox_core.engine.model.deadlines import Deadline
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.chord_writes import ChordMember, ChordStarted, MemberAdded
from outbox_core.engine.workflows.places import Place
from outbox_core.engine.workflows.steps import Signal, plain_message, require_name
from outbox_core.errors import DefinitiveError, InvalidInputError, InvariantError
from outbox_core.events.model import TenantEvent
from outbox_core.events.rows import DAMAGE, EVENT_FORMAT, decode_event, describe_event
from outbox_core.tasks.framework import AfterCommit

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
    from contextlib import AbstractAsyncContextManager, AbstractContextManager

    from outbox_core.engine.workflows.chord_writes import ChordWrite
    from outbox_core.tasks.sql.receipts import Receipts

STORE_CHUNK = "outbox.store_chunk"
FORMAT = 1

UNDO_FORMAT = 3
"""The format that release 0.9.0 gives to a row with an undo. It is read like FORMAT."""

MAX_ROW_BYTES = 10_000_000
"""The table's check constraint."""

_SEARCHED = frozenset({"tenant_id", "task_id", "bot_id", "key", "unique"})
_SQL_LIBRARIES = frozenset({"psycopg", "psycopg2", "psycopg_pool", "asyncpg", "sqlite3", "sqlalchemy", "django"})


class SqlRow(NamedTuple):
    """A committed row. `age` is measured by PostgreSQL's clock, just after `read_at` on this process's."""

    row_id: int
    payload: str
    age: timedelta
    read_at: float | None = None


class TakenRows(list[SqlRow]):
    """The rows of the relay that holds a lock. `renew` keeps it for RELAY_LEASE more, or raises TransientError."""

    def __init__(self, rows: Iterable[SqlRow], lock_id: str, renew: Callable[[], object]) -> None:
        super().__init__(rows)
        self.lock_id = lock_id
        self.renew = renew
        self.kept: set[int] = set()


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

    def insert_and_commit(self, payloads: Sequence[str]) -> None:
        """Add rows, and commit them on the outbox's own connection. Raises ConfigurationError without the table."""

    def contains(self, texts: Sequence[str]) -> bool:
        """Return whether a committed row contains one of the texts, and False if there is no table."""

    def has_row_older_than(self, age: timedelta) -> bool:
        """Return whether the first committed row has waited for longer than `age`. This needs the right to read."""

    def find(self, text: str) -> SqlRow | None:
        """Return the first committed row that contains a text. Unlike `contains`, this needs the right to read."""

    def taken(self, limit: int, without: Collection[int] = ()) -> AbstractContextManager[TakenRows]:
        """Yield the first rows whose ids are not in `without`. Yields none while another relay has any.

        Unless the block raises, the rows are deleted, except those whose ids it has added to `kept`.
        """

    def backlog(self) -> Backlog:
        """Count the rows."""


class TestCalls(SqlCalls, Protocol):
    """The table of calls under the test kit, which has no relay."""

    @property
    def receipts(self) -> Receipts:
        """The receipts of this test."""

    def collect(self) -> bool:
        """Move the committed rows to the store, and return whether there were any."""

    def settle_all(self) -> None:
        """Run the calls that are due."""

    async def asettle_all(self) -> None:
        """Like `settle_all`, without blocking the event loop."""


@dataclass(frozen=True, slots=True)
class SqlSignal:
    """A signal for a task of `tenant_id` or, if that is None, of a tenant that the sender's `own_tenant` may mean."""

    task_id: str
    signal: Signal
    tenant_id: str | None
    own_tenant: str


def is_sql_session(session: object) -> bool:
    """Return whether a session belongs to a SQL library, without importing any."""
    return any(cls.__module__.partition(".")[0] in _SQL_LIBRARIES for cls in type(session).__mro__)


def is_sql_transaction(within: object) -> bool:
    """Return whether work follows a SQL transaction, either in its table of calls or after its commit."""
    return isinstance(within, AfterCommit) or is_sql_session(within)


def encode_calls(tasks: Sequence[NewTask]) -> Iterator[str]:
    """Yield a row for each call, or one for all if they include a chord, which must be stored whole.

    Their chunks come first, as calls of STORE_CHUNK.
    """
    carriers = _chunk_calls(tasks)
    if not any(task.chord_write for task in tasks):
        yield from (encode_row([task]) for task in (*carriers, *tasks))
        return
    payload = encode_row([*carriers, *tasks])
    if len(payload) <= MAX_ROW_BYTES:
        yield payload
        return
    holding = _holding(payload, tasks)
    yield from (encode_row([carrier]) for carrier in _chunk_calls([holding]))
    yield _payload(calls=[_call_fields(holding)], holds=list(_marks(tasks)))


def encode_row(tasks: Sequence[NewTask], **fields: object) -> str:
    """Return one row with these calls, without their chunks."""
    return _payload(calls=[_call_fields(task) for task in tasks], **fields)


def _marks(tasks: Sequence[NewTask]) -> Iterator[dict[str, Any]]:
    """Yield the fields by which the rows of these calls are found, for as many as half a row can take."""
    size = 0
    for task in tasks:
        fields = {name: value for name, value in _call_fields(task).items() if name in _SEARCHED}
        size += len(json.dumps(fields))
        if size > MAX_ROW_BYTES // 2:
            return
        yield fields


def _chunk_calls(tasks: Sequence[NewTask]) -> list[NewTask]:
    queues = {chunk.chunk_id: StoredQueue.parse(task.queue).name for task in tasks for chunk in task.chunks}
    return [
        NewTask(
            tenant_id=chunk.tenant_id,
            task_id=f"chunk:{split_key(chunk.chunk_id)[1]}",
            bot_id=STORE_CHUNK,
            message=plain_message(chunk.chunk_id, packed(chunk.text)),
            queue=str(StoredQueue(queues[chunk.chunk_id], is_large=True)),
        )
        for chunk in distinct(chunk for task in tasks for chunk in task.chunks)
    ]


def carried_chunk(call: NewTask) -> Chunk:
    """Return the chunk in a call of STORE_CHUNK."""
    chunk_id, text = json.loads(call.message)["args"]
    return Chunk(chunk_id, unpacked(text))


def _holding(payload: str, tasks: Sequence[NewTask]) -> NewTask:
    """Return a large call of RELAY that stores a row which is too long for the table."""
    if len(payload) > MAX_CANVAS_BYTES:
        raise InvalidInputError(
            f"the chord is {len(payload)} bytes once serialized, above the limit of {MAX_CANVAS_BYTES // 2**20} MiB "
            "in a SQL transaction; call a task that starts it"
        )
    first = tasks[0]
    fields = {"args": [0, packed(payload)], "kwargs": {}, "argsrepr": f"({describe_row(payload)})"}
    message, chunks = split(fields, first.tenant_id, ["args"])
    task_id = f"relay:{sha256(payload.encode()).hexdigest()[:32]}"
    queue = StoredQueue.parse(first.queue).name
    return NewTask(
        tenant_id=first.tenant_id, task_id=task_id, bot_id=RELAY, message=message, queue=queue, chunks=chunks
    )


def encode_signal(sent: SqlSignal) -> str:
    """Return the row of a signal."""
    signal = sent.signal
    fields = [sent.task_id, signal.signal_id, signal.name, signal.value, sent.tenant_id, sent.own_tenant]
    sender = {"sender": signal.sender} if signal.sender else {}  # Release 0.9.0 would refuse another field.
    return _payload(signal=[*fields, True] if signal.is_question else fields, **sender)


def texts_about(task_id: str, tenant_id: str | None) -> list[str]:
    """Return the texts that mark the row of a task, and those of its signals.

    Arguments cannot contain these texts or those of `texts_of_keys`. The table's index has the same patterns.
    """
    return [text_of_call(task_id, tenant_id), text_of_signals(task_id)]


def text_of_call(task_id: str, tenant_id: str | None) -> str:
    """Return the text that marks the row of a task, in one tenant or in any."""
    tenant = "" if tenant_id is None else f'"tenant_id":{json.dumps(tenant_id)},'
    return f'{tenant}"task_id":{json.dumps(task_id)},"bot_id":'


def text_of_signals(task_id: str) -> str:
    """Return the text that marks the rows of a task's signals."""
    return f'"signal":[{json.dumps(task_id)}'


_NAMED_MARK = "called by name"
TEXT_OF_NAMED = f'"key":["{_NAMED_MARK}"'
"""Marks the rows of calls by name. It has the form of an ordering key, so that the table's index holds it."""


def text_of_ordering_key(name: str) -> str:
    """Return the text that marks the rows with an ordering key."""
    return f'"key":[{json.dumps(name)}'


def text_of_unique_key(key: str) -> str:
    """Return the text that marks the rows with a unique key."""
    return f'"unique":{{"key":{json.dumps(key)}'


def texts_of_keys(tasks: Sequence[NewTask]) -> list[str]:
    """Return the texts that mark the rows with the ordering or unique keys of these calls."""
    ordering = [text_of_ordering_key(task.key.name) for task in tasks if task.key]
    unique = [text_of_unique_key(task.unique.key) for task in tasks if task.unique]
    return list(dict.fromkeys([*ordering, *unique]))


def describe_row(payload: str) -> str:
    """Say what a row holds, without its arguments or value."""
    try:
        content = decode_row(payload, timedelta(0))
    except DefinitiveError:
        return f"an unreadable row of {len(payload)} characters"
    if isinstance(content, SqlSignal):
        return f"the signal {content.signal.name!r:.80} for task {content.task_id}"
    if isinstance(content, TenantEvent):
        return describe_event(content)
    if chord := next((task.chord_write for task in content if task.chord_write), None):
        return f"the chord {chord.chord_id:.200}"
    return f"the call {content[0].bot_id}[{content[0].task_id}]"


def _payload(**content: object) -> str:
    return json.dumps({"format": FORMAT, **content}, separators=(",", ":"))


def _call_fields(task: NewTask) -> dict[str, Any]:
    """Fields with their default values are left out."""
    fields = {
        "tenant_id": task.tenant_id,
        "task_id": task.task_id,
        "bot_id": task.bot_id,
        "message": task.message,
        "queue": task.queue,
        "default_queue": task.default_queue,
        "rank": task.rank,
        "retries": task.retries,
        "due": task.due.isoformat() if isinstance(task.due, datetime) else task.due.total_seconds(),
        "deadline": task.deadline,
        "undo": task.undo,
        "replaces": task.replaces,
        "members": task.members,
        "chord": task.chord_write and _chord_fields(task.chord_write),
        "key": task.key and [task.key.name, task.key.blocks],
        "unique": task.unique and unique_fields(task.unique),
        "place": task.place and task.place._asdict(),
        "trace": dict(task.trace),
        CHARGES: charge_fields(task.charges).get(CHARGES),
        **named_field(task.named),
    }
    if task.named:
        fields["marks"] = {"key": [_NAMED_MARK]}
    return {name: value for name, value in fields.items() if value}


def _chord_fields(write: ChordWrite) -> dict[str, Any]:
    match write:
        case ChordStarted(chord_id, body, shape, place, outer):
            return {"id": chord_id, "body": body, "shape": shape, "place": place and place._asdict(), "outer": outer}
        case MemberAdded(chord_id, task_id):
            return {"id": chord_id, "added": task_id}
        case _:
            raise InvariantError("a chord's outcome cannot be stored in a SQL transaction")


def decode_row(payload: str, age: timedelta) -> list[NewTask] | SqlSignal | TenantEvent:
    """Read a row that was written `age` ago. Raises DefinitiveError if it is damaged, or of a later format."""
    try:
        content = json.loads(payload)
        version = int(content["format"])
        if version == EVENT_FORMAT:
            return decode_event(content)
        if version in {FORMAT, UNDO_FORMAT}:
            if "signal" in content:
                sent = _signal(*content["signal"])
                return replace(sent, signal=replace(sent.signal, sender=_text(content.get("sender", ""))))
            return decode_calls(content["calls"], age)
    except DAMAGE as error:
        # Its message could quote an argument.
        raise DefinitiveError(f"it is damaged, or was not written by the outbox ({type(error).__name__})") from None
    raise DefinitiveError(f"it has format {version}, and this release reads up to {UNDO_FORMAT}; upgrade the workers")


def _signal(
    task_id: str, signal_id: str, name: str, value: str, tenant_id: str | None, own_tenant: str, asks: object = None
) -> SqlSignal:
    require_event_id(task_id, "task_id")
    require_event_id(signal_id, "signal_id")
    json.loads(value)
    signal = Signal(signal_id, require_name(name, "a signal's name"), value, is_question=asks is True)
    tenant_id = None if tenant_id is None else require_id(tenant_id, "tenant")
    return SqlSignal(task_id, signal, tenant_id, require_id(own_tenant, "tenant"))


def decode_calls(calls: list[dict[str, Any]], age: timedelta) -> list[NewTask]:
    """Read the field `calls` of a parsed row that was written `age` ago."""
    if not calls:
        raise ValueError("no calls")
    return [_call(fields, age) for fields in calls]


def _call(fields: dict[str, Any], age: timedelta) -> NewTask:
    """A countdown, a deadline and `expires` in seconds run from the call, not from the relay."""
    fields = {**fields, **fields.get("large", {})}  # Release 0.9.0 stores the `unique` of a large call there.
    due = fields.get("due", 0)
    require_event_id(fields["task_id"], "task_id")
    return NewTask(
        tenant_id=require_id(fields["tenant_id"], "tenant"),
        task_id=fields["task_id"],
        bot_id=require_id(fields["bot_id"], "task name"),
        message=_aged(_text(fields["message"]), age),
        queue=_text(fields.get("queue", "")),
        default_queue=_text(fields.get("default_queue", "")),
        rank=int(fields.get("rank", 0)),
        retries=int(fields.get("retries", 0)),
        due=datetime.fromisoformat(due) if isinstance(due, str) else max(timedelta(0), timedelta(seconds=due) - age),
        deadline=Deadline(*map(int, fields["deadline"])).aged(age) if "deadline" in fields else None,
        undo=_text(fields.get("undo", "")),
        replaces=bool(fields.get("replaces")),
        relayed=True,
        members=tuple(ChordMember(*member) for member in fields.get("members", ())),
        chord_write=_chord_write(fields["chord"]) if "chord" in fields else None,
        named=read_named(fields) if NAMED in fields else None,
        key=OrderingKey(*fields["key"]) if "key" in fields else None,
        unique=read_unique(fields["unique"]) if "unique" in fields else None,
        place=_place(fields["place"]) if "place" in fields else None,
        trace=dict(fields.get("trace", {})),
        charges=read_charges(fields),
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
    place = _place(fields["place"]) if fields["place"] else None
    outer = tuple(ChordMember(*member) for member in fields.get("outer", ()))
    return ChordStarted(_text(fields["id"]), _text(fields["body"]), fields["shape"], place, outer)


def _place(fields: dict[str, Any]) -> Place:
    values: dict[str, Any] = {name: tuple(one) if isinstance(one, list) else one for name, one in fields.items()}
    return Place(**values)


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("a field is not text")
    return value
