"""Effects, the stored jobs, and the claims under which workers hold them.

A worker holds each `Effect` under a `Claim`, and running it produces an `Outcome`. `settlement` maps the outcome to the
state transition that the store writes.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, SupportsIndex

from outbox_core.common.ids import ALL_TENANTS, dead_event_key, projection_key, task_key
from outbox_core.common.limits import MAX_ATTRIBUTES_BYTES
from outbox_core.common.payload import require_json
from outbox_core.engine.model import states
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.stored_queues import broker_queue, large_queue
from outbox_core.errors import InvariantError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.keys.named import Named
    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.flow import OrderingKey, Placement
    from outbox_core.engine.model.states import Edge
    from outbox_core.engine.workflows.chord_writes import ChordMember, ChordWrite
    from outbox_core.engine.workflows.places import Place
    from outbox_core.engine.workflows.steps import Workflow


BOARD = "board"
FORGE = "forge"
APP = "app"
CLOUDEVENTS = "cloudevents"
SCHEDULE = "schedule"

WATCHDOG = "watchdog"
STATE_RENAME = "state_rename"
STATE_DELETE = "state_delete"
MACHINE_REASONS = frozenset({WATCHDOG, STATE_RENAME, STATE_DELETE, "field_rename"})
"""Reasons that mark a change as automatic. Such events launch nothing."""

DELETION_ACTIONS = frozenset({"deleted", "transferred"})
"""Board actions that report a card's deletion. These events are processed although the card is gone."""

LAUNCH = "launch"
PROJECTION = "projection"
DEAD_EVENT = "dead_event"

SUSPECT_ATTEMPTS = 2
"""A worker runs one effect at a time that has used this many attempts and was reclaimed after the last one."""

MALFORMED_ROW = "MalformedRow"
RESTORED = "Restored"
"""The error class of an effect from a restored backup. Its replay keeps a due time in the future."""

TASK = "task"
DEFAULT_TENANT = "default"

ACCUMULATE = "outbox.accumulate"
"""The task that takes over the id of one that a group has replaced. Its result is the list of the members' results."""

MAP = "outbox.map"
STARMAP = "outbox.starmap"
STORE_CALLS = "outbox.store_calls"
PUBLISH = "outbox.publish"
FAIL_CANVAS = "outbox.fail_canvas"
"""The task that is stored in place of a follow-on call whose id is taken."""

DISCARDED_CALL = "outbox_discarded"
"""The field that `FAIL_CANVAS` adds to that call's message: its task id, its bot id and why its canvas fails."""


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """The subject's attributes and board at the time of the event."""

    state: str = ""
    from_state: str = ""
    labels: tuple[str, ...] = ()
    repo: str = ""
    author: str = ""
    board: str = ""


@dataclass(frozen=True, kw_only=True)
class Attributes:
    """The event fields that subscriptions match. Each effect stores a copy to recheck at execution."""

    source: str
    type: str
    action: str = ""
    subject: str = ""
    snapshot: Snapshot = field(default_factory=Snapshot)
    reason: str = ""
    run_id: str = ""

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Pickle those of a task by name, because each run sends them to the pool."""
        return "TASK_ATTRIBUTES" if self is TASK_ATTRIBUTES else super().__reduce_ex__(protocol)

    def document(self) -> dict[str, Any]:
        """Return the attributes as JSON. Fields are listed explicitly because a generic copy is ten times slower."""
        snapshot = self.snapshot
        return {
            "source": self.source,
            "type": self.type,
            "action": self.action,
            "subject": self.subject,
            "snapshot": {
                "state": snapshot.state,
                "from_state": snapshot.from_state,
                "labels": list(snapshot.labels),
                "repo": snapshot.repo,
                "author": snapshot.author,
                "board": snapshot.board,
            },
            "reason": self.reason,
            "run_id": self.run_id,
        }

    def require_storable(self, what: str) -> None:
        """Raise InvalidInputError for invalid Unicode, or EventTooLargeError if the JSON exceeds its size limit.

        Serialization is skipped if an upper bound fits: 6 bytes per character, 3 per string and 200 for the keys.
        """
        snapshot = self.snapshot
        strings = (self.source, self.type, self.action, self.subject, self.reason, self.run_id)
        more = (snapshot.state, snapshot.from_state, snapshot.repo, snapshot.author, snapshot.board, *snapshot.labels)
        text = "\0".join((*strings, *more))
        if 6 * len(text) + 3 * len(snapshot.labels) + 233 > MAX_ATTRIBUTES_BYTES or not _is_unicode(text):
            require_json(self.document(), what, MAX_ATTRIBUTES_BYTES)

    @property
    def observational(self) -> bool:
        """Whether the event was published with a `run_id`, and so launches nothing."""
        return bool(self.run_id)

    @property
    def machine_caused(self) -> bool:
        """Whether a card's change was automatic, and so launches nothing."""
        return self.source == BOARD and self.reason in MACHINE_REASONS

    @property
    def concerns_card(self) -> bool:
        """Whether the subject is a card id rather than free text."""
        return self.source == BOARD and bool(self.subject)

    @property
    def tells_of_move(self) -> bool:
        """Whether the card changed state. On a bound board this requires a projection, whoever moved it."""
        return self.concerns_card and bool(self.snapshot.board) and bool(self.snapshot.from_state)

    @property
    def tells_of_deletion(self) -> bool:
        """Whether the event reports the deletion of its own card."""
        return self.source == BOARD and self.action in DELETION_ACTIONS


TASK_ATTRIBUTES = Attributes(source=TASK, type=TASK)
"""The attributes of every task."""


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def id_taken(task_id: str) -> str:
    """Return why a call was discarded in favour of a stored task."""
    return f"the task id {task_id} was stored already"


def key_of(kind: str, tenant_id: str, event_id: str, sub_id: str, repeat: str = "") -> str | None:
    """Return the effect id of a launch, projection or task, or None for other kinds."""
    match kind:
        case "launch":
            return LaunchName(sub_id, repeat).key(tenant_id, event_id)
        case "projection":
            return projection_key(tenant_id, event_id)
        case "task":
            return task_key(tenant_id, event_id)
        case _:
            return None


@dataclass(frozen=True, slots=True)
class Holder:
    """The claim under which a new effect is stored, and the end of its lease in server time."""

    claim_id: str
    worker: str
    until: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class NewEffect:
    """An effect to be materialized.

    A launch has a `sub_id` and a `bot_id`; a projection has neither. A dead event has an error and is created failed.
    With `paused`, it waits to be resumed. `again` means that it may have existed and run before, so its first claim
    checks for a finished run. `not_before` is the end of its subscription's delay. With `holder`, it is claimed.
    Its subscriber's `call` is then stored under the same claim, if all effects of the insert are new.
    """

    tenant_id: str
    seq: int
    event_id: str
    kind: str
    attributes: Attributes | None
    sub_id: str = ""
    bot_id: str = ""
    document_id: str = ""
    error: str = ""
    error_class: str = ""
    trace: Mapping[str, str] = field(default_factory=dict)
    paused: bool = False
    again: bool = False
    placement: Placement | None = None
    not_before: datetime | None = None
    call: NewTask | None = None
    holder: Holder | None = None
    is_match: bool = field(default=False, compare=False)
    """Whether it is known to be the launch of a task."""
    repeat: str = ""
    """The token of a repeated launch; see `engine/model/repeats.py`."""
    effect_id: str = field(init=False)
    """A deterministic key, so draining an event twice creates one effect."""

    def __post_init__(self) -> None:
        key = key_of(self.kind, self.tenant_id, self.event_id, self.sub_id, self.repeat)
        object.__setattr__(self, "effect_id", dead_event_key(self.tenant_id, self.document_id) if key is None else key)

    @property
    def birth(self) -> Edge:
        """The edge that creates the effect."""
        if self.kind == DEAD_EVENT:
            return states.BORN_DEAD
        if self.placement and self.placement.key:
            return states.BORN_BLOCKED
        if self.paused:
            return states.BORN_PAUSED
        return states.BORN_CLAIMED if self.holder else states.MATERIALIZE


@dataclass(frozen=True, kw_only=True)
class Effect:
    """A claimed effect, whose fields have been validated. `StoredEffect` reads an effect in any state."""

    effect_id: str
    """Its key, which begins with its tenant."""
    owner: str
    """The tenant in that key. A worker refuses the effect if this differs from `tenant_id`."""
    tenant_id: str
    """The tenant that it was claimed for."""
    seq: int
    """Its event's number in the tenant's log. A task has 0."""
    event_id: str
    """Its event's id. A task stores its own id here; read that as `task_id`."""
    kind: str
    """TASK, LAUNCH or PROJECTION."""
    attributes: Attributes
    """Its event's attributes, which are matched again before it runs."""
    sub_id: str
    """The subscription of a launch. Every task has TASKS."""
    bot_id: str
    """The bot of a launch. A task stores its name here; read that as `name`."""
    attempts: int
    """How many attempts its failures and expired leases have used."""
    claims: int
    """How often it has been claimed, including this time."""
    due_at: datetime
    """When it was due before this claim."""
    created_at: datetime
    """When it was stored."""
    waiting_since: datetime | None
    """When its task or bot first raised RetryLater."""
    trace: Mapping[str, str]
    """The trace context of its sender."""
    consume_marked: bool = False
    """Whether a launch has already removed the labels that its subscription consumes."""
    rank: int = 0
    """Its priority within the tenant and queue. The lowest runs first."""
    call: StoredCall | None = None
    """The call of a task. Other kinds have none."""
    queue: str = ""
    """Its stored queue, which is "" for the default queue of any service."""
    default_queue: str = ""
    """The default queue of its sender, if that is known."""
    ordering_key: str = ""
    """Its stored ordering key, if it has one."""
    runs_alone: bool = False
    """Whether its last lease expired, so that it was claimed by itself."""
    batch_size: int = 0
    """The number of calls in its batch, or 0 if it was not claimed for a batch."""
    moved_to: str | None = None
    """The queue to which an operator has moved a match, and in which its call is stored. "" is the default queue."""
    first_created_at: datetime | None = None
    """When it was first stored, if an operator's retry of its workflow has reset `created_at`."""
    keeps_id: bool = False
    """Whether its sender has asked for its id to stay for the week, as the relay and schedules do."""
    refusals: int = 0
    """How often a webhook's endpoint has postponed it with Retry-After."""

    @property
    def task_id(self) -> str:
        """The id of a task, as Celery knows it."""
        return self.event_id

    @property
    def name(self) -> str:
        """The name of a task. One that is not a valid id is stored as `task_bot_id` shortens it."""
        return self.bot_id

    @property
    def label(self) -> str:
        """What a log calls it."""
        return f"effect {self.effect_id}" if self.call is None else f"task {self.name}[{self.task_id}]"

    @property
    def expired_twice(self) -> bool:
        """Whether the effect may be what ends its workers."""
        return self.runs_alone and self.attempts >= SUSPECT_ATTEMPTS


@dataclass(frozen=True, slots=True)
class Reservation:
    """A claim of `rows` that were chosen at server time `at`, by a limit or because they were announced.

    A row with `may_be_locked` is left out if it is locked. With `is_batch`, each tenant's rows are a batch.
    """

    claim_id: str
    rows: Sequence[Mapping[str, Any]]
    at: datetime
    is_batch: bool = False


class DueEffect(NamedTuple):
    """A tenant has an effect that is due in a stored queue after a delay. Without `effect_id`, it may have several.

    A claim must first check that a task which `is_unique` is not locked.
    """

    tenant_id: str
    queue: str = ""
    delay_s: float = 0.0
    effect_id: str = ""
    is_unique: bool = False
    took_key: bool = False
    as_inserted: Mapping[str, Any] | None = None
    """Its document from the change stream, which only the store reads."""


@dataclass(frozen=True, slots=True)
class Unblocked:
    """The queues of the effects that took their ordering keys, and the tenants that may have `more` keys to check."""

    queues: frozenset[str]
    more: Sequence[str]
    staged: Collection[StagedKey] = ()
    """The staged work that was found. It stays blocked until it is relayed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """Effects claimed under one new `claim_id`, on which every later write filters.

    `claimed_at` is server time. `lease_ends` is the worker's estimate on its monotonic clock, measured from when it
    sent the claim. `more` is true if other effects were due. `lost` counts candidates that other claims took first.
    """

    claim_id: str
    worker: str
    effects: tuple[Effect, ...]
    claimed_at: datetime
    lease_ends: float
    more: bool
    dead_lettered: int = 0
    lost: int = 0

    def __post_init__(self) -> None:
        if not self.claim_id:
            raise InvariantError("a claim needs a claim_id")


@dataclass(frozen=True, slots=True, kw_only=True)
class Unique:
    """How a call is merged into a stored task with the same `key`. A zero `debounce_max` sets no limit.

    With `copies_result`, the caller reads a result backend that cannot follow a relayed call to that task. `caller` is
    the running task that made the call, which cannot be its run.
    """

    key: str
    until_finished: bool = False
    debounce: timedelta | None = None
    debounce_max: timedelta = timedelta(0)
    copies_result: bool = False
    caller: str = ""
    is_staged: bool = False
    """Whether the call is stored as it is, and merged by a worker after its commit."""
    expected: str = ""
    """The waiting task whose id the sender of a staged call has got."""
    calls_seen: int = 0
    """How many calls had been merged into that task."""

    def may_join(self, task_id: str, *, is_waiting: bool) -> bool:
        """Return whether an unfinished task with the key can take the call."""
        return task_id != self.caller and (is_waiting or self.until_finished)


class Origin(NamedTuple):
    """The subscription and event that a task runs for.

    It is `dependent` if removing the subscription drops it, and `shared` if other calls were merged into it, which the
    subscription's pause must not hold. It is `provisional` if it was made during a pause, only to keep its place.
    """

    sub_id: str
    event_id: str
    seq: int
    dependent: bool = False
    shared: bool = False
    provisional: bool = False


class FirstCall(NamedTuple):
    """The call from which `outbox tasks again` has made a copy, directly or through other copies."""

    task_id: str
    position: int
    """Its position in its ordering key, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewTask:
    """A call to be stored."""

    tenant_id: str
    """The tenant that it belongs to."""
    task_id: str
    """Its id, as Celery knows it."""
    bot_id: str
    """The task's name, as `task_bot_id` returns it."""
    message: str
    """Its arguments and options as JSON, which only the task's handler interprets."""
    queue: str = ""
    """Its stored queue, which is "" for the default queue of any service."""
    default_queue: str = ""
    """The default queue of its sender, if that is known."""
    rank: int = 0
    """Its priority within the tenant and queue. The lowest runs first."""
    retries: int = 0
    """How many retries the task has asked for."""
    due: datetime | timedelta = timedelta(0)
    """When it may start, as a time or as a delay from when it is stored."""
    may_exist: bool = True
    """Whether a task may already have its id. That is false if the id was generated for this call."""
    follows: bool = False
    """Whether it is stored with another task's outcome. It may then be revoked already, or take over a replaced id."""
    replaces: bool = False
    """Whether it takes over the id of a task that called `replace`."""
    relayed: bool = False
    """Whether it comes from a SQL transaction, and so may have been revoked since `called_at`."""
    is_occurrence: bool = False
    """Whether a schedule has made it. Its id must then be kept, so that it is not stored again."""
    called_at: datetime | None = None
    """The time before which a revocation of its id does not apply to it."""
    revoked: bool = False
    """Whether it follows a task that was revoked, and so must not run."""
    new_arguments: bool = False
    """Whether it is a retry for which the task has chosen other arguments than those of its run."""
    continues: tuple[str, ...] = ()
    """The replaced tasks whose ids a later task of its chain takes over."""
    members: tuple[ChordMember, ...] = ()
    """The members of chords that cannot succeed unless this call does."""
    chord_write: ChordWrite | None = None
    """A change to a chord that is stored together with it; see `engine/workflows/chords.py`."""
    named: Named | None = None
    """Set if its sender could not compute its task's keys; see `engine/keys/named.py`."""
    key: OrderingKey | None = None
    """Its ordering key."""
    unique: Unique | None = None
    """How it is merged with other calls."""
    merged_calls: int = 0
    """How many other calls of the same write were merged into it."""
    origin: Origin | None = None
    """The subscription and event that have made the call."""
    matched_at: datetime | None = None
    """When its match, or the call of STORE_CALLS that held it, was stored. For operators, it was called then."""
    copy_of: FirstCall | None = None
    """The call that it repeats for an operator."""
    place: Place | None = field(default=None, compare=False)
    """Its place in a workflow, for operators."""
    trace: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The trace context of its sender."""
    chunks: tuple[Chunk, ...] = field(default=(), compare=False, repr=False)
    """The pieces of a large `message` or `chord_write` that are not stored yet."""

    def __post_init__(self) -> None:
        if is_large(self.message):
            object.__setattr__(self, "queue", large_queue(self.queue))

    def delay(self, now: datetime) -> timedelta:
        """Return how long after `now` the task is due."""
        least = (self.unique and self.unique.debounce) or timedelta(0)
        return max(least, self.due if isinstance(self.due, timedelta) else self.due - now)

    @property
    def takes_over(self) -> bool:
        """Whether the call is stored in place of a replaced task with its id."""
        return self.may_exist and (self.follows or self.replaces)

    def continuing(self, claimed_at: datetime | None) -> NewTask:
        """Return the call as it takes over the id of a task that ran at `claimed_at`. Earlier revocations miss it."""
        if claimed_at is None:
            return self
        return replace(self, called_at=claimed_at + timedelta(milliseconds=1))

    def failing_canvas(self, task_id: str, error: str) -> NewTask:
        """Return the call of `FAIL_CANVAS` that stands in for this one, under a new id."""
        message = json.dumps({**json.loads(self.message), DISCARDED_CALL: [self.task_id, self.bot_id, error]})
        queue = broker_queue(self.queue)
        return NewTask(tenant_id=self.tenant_id, task_id=task_id, bot_id=FAIL_CANVAS, message=message, queue=queue)

    def revocation_keys(self) -> list[str]:
        """Return the keys under which an earlier revocation of a follow-on or relayed task is remembered."""
        if not (self.follows or self.relayed):
            return []
        return [task_key(scope, self.task_id) for scope in (self.tenant_id, ALL_TENANTS)]

    def is_revoked(self, revocations: Mapping[str, datetime]) -> bool:
        """Return whether the call is revoked, given the times of the remembered revocations."""
        times = [revocations[key] for key in self.revocation_keys() if key in revocations]
        return self.revoked or any(self.called_at is None or at >= self.called_at for at in times)


@dataclass(frozen=True)
class StoredCall:
    """The call in a claimed task. `retries` counts those that the task requested, which use no attempts."""

    message: str
    retries: int
    revoked: bool
    members: tuple[ChordMember, ...] = ()
    workflow: Workflow | None = None
    place: object = None
    """The stored `place` field, which a replacement inherits."""

    debounce_key: str = ""
    continues: tuple[str, ...] = ()
    origin: Origin | None = None
    vars: Mapping[str, Any] | None = None
    """The subscription's current vars, which replace those of a provisional call."""
    in_transaction: bool = False
    """Whether it was stored in an application's transaction, where a revocation could not find it."""
    is_named: bool = False
    """Whether its sender could not compute its task's keys; see `engine/keys/named.py`."""
    lacks_keys: bool = False
    """Whether no worker has computed them yet."""


@dataclass(frozen=True, slots=True)
class Enqueued:
    """When tasks were created, and the ids of those that existed already. `merged` maps a call's id to its task's.

    `claimed` are the new tasks that were stored under their holders' claims.
    """

    at: datetime
    duplicates: frozenset[str] = frozenset()
    merged: Mapping[str, str] = field(default_factory=dict)
    claimed: Sequence[Effect] = ()
    expected: Mapping[str, str] = field(default_factory=dict)
    """The part of `merged` for staged calls. They are merged only after the commit, perhaps into another task."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MergedCalls:
    """What became of a batch of staged calls."""

    calls: Sequence[NewTask]
    """Those that were merged. The others are tasks now."""
    merged: Mapping[str, str]
    """The task of each merged call, by their ids."""
    due: Sequence[DueEffect]
    """The new and changed tasks that have no ordering key."""
    ordered_tenants: Collection[str]
    """The tenants of those that have one."""
    is_complete: bool
    """Whether the batch had all the staged calls of its keys."""


@dataclass(frozen=True, slots=True)
class Revoked:
    """An unfinished task that was marked as revoked. If it was `claimed`, it may be running.

    `dependents` are the tasks that it waits for, or that have replaced it if it is `replaced`.
    """

    tenant_id: str
    task_id: str
    queue: str
    claimed: bool
    dependents: tuple[str, ...] = ()
    replaced: bool = False
