"""Define effects, the stored units of work, and the claims under which workers run them.

An effect is one MongoDB document, usually the call of a task. It is a `NewTask` or `NewEffect` before it is stored, and
an `Effect` once a worker has claimed it. Running it produces an `Outcome`, which `outcomes.py` maps to the state
transition that the store writes.

A `Claim` reserves effects for one worker until its lease ends, and that worker's later writes filter on the `claim_id`.
Suppose that worker A claims `send_invoice` and freezes. Its lease expires, and worker B claims the call under a new
`claim_id`. If A then finishes, its write matches nothing, and only B's outcome is stored.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, SupportsIndex

from outbox_core.common.ids import ALL_TENANTS, dead_event_key, is_text, projection_key, task_key
from outbox_core.common.limits import MAX_ATTRIBUTES_BYTES
from outbox_core.common.payload import require_json, stored_text, stored_time
from outbox_core.common.tags import only_tags
from outbox_core.engine.model import states
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.revocations import ALREADY_CALLED
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.errors import InvariantError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.keys.named import Named
    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.limits.lasting import LastingPermit
    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.deadlines import Deadline
    from outbox_core.engine.model.flow import OrderingKey, Placement
    from outbox_core.engine.model.states import Edge
    from outbox_core.engine.workflows.chord_writes import ChordMember, ChordWrite
    from outbox_core.engine.workflows.places import Place
    from outbox_core.engine.workflows.steps import Signal, Workflow


BOARD = "board"
FORGE = "forge"
APP = "app"
CLOUDEVENTS = "cloudevents"
SCHEDULE = "schedule"

WATCHDOG = "watchdog"
STATE_RENAME = "state_rename"
STATE_DELETE = "state_delete"
MACHINE_REASONS = frozenset({WATCHDOG, STATE_RENAME, STATE_DELETE, "field_rename"})
"""The reasons that mark a change as automatic. An event with one of them launches nothing."""

DELETION_ACTIONS = frozenset({"deleted", "transferred"})
"""Board actions that report a card's deletion. These events are processed although the card is gone."""

LAUNCH = "launch"
"""The kind of effect that runs a bot, or calls a task, for an event."""

PROJECTION = "projection"
DEAD_EVENT = "dead_event"

SUSPECT_ATTEMPTS = 2
"""The number of used attempts from which an effect whose last lease expired is suspected of killing its workers.

A worker runs only one suspect at a time.
"""

MALFORMED_ROW = "MalformedRow"
RESTORED = "Restored"
"""The error class of an effect from a restored backup. Its replay keeps a due time in the future."""

TASK = "task"
DEFAULT_TENANT = "default"

ACCUMULATE = "outbox.accumulate"
"""The task that takes over the id of a task that a group has replaced. It returns the list of the members' results."""

MAP = "outbox.map"
STARMAP = "outbox.starmap"
STORE_CALLS = "outbox.store_calls"
"""The task that stores further members of a group that is too wide for one transaction."""

PUBLISH = "outbox.publish"
FAIL_CANVAS = "outbox.fail_canvas"
"""The task that fails a canvas. It is stored instead of a follow-on call whose id another task already has."""

DISCARDED_CALL = "outbox_discarded"
"""The message field in which a call of `FAIL_CANVAS` has the discarded call's task id and bot id, and the error."""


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
        """Pickle TASK_ATTRIBUTES by name, which is cheaper, because every task's run sends it to the pool."""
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
        if 6 * len(text) + 3 * len(snapshot.labels) + 233 > MAX_ATTRIBUTES_BYTES or not is_text(text):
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


def id_taken(task_id: str) -> str:
    """Return the error for a call that was discarded because a stored task has the same id."""
    return f"the task id {task_id} was stored already"


def key_of(kind: str, tenant_id: str, event_id: str, sub_id: str, repeat: str = "") -> str | None:
    """Return the effect id of a launch, projection or task, or None for other kinds. `event_id` is a task's own id."""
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
    """The claim of a new effect that is inserted as already claimed, which saves a separate write."""

    claim_id: str
    worker: str
    until: datetime
    """When the lease ends, in server time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewEffect:
    """An effect that is about to be stored for an event. For the call of a task, see `NewTask`.

    A launch has a `sub_id` and a `bot_id`; a projection has neither. A dead event, which stands for an event that could
    not be processed, has an `error` and is stored as failed.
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
    """Whether it is stored as paused."""
    again: bool = False
    """Whether it may have existed and run before, so that its first claim must check for a finished run."""
    placement: Placement | None = None
    not_before: datetime | None = None
    """When its subscription's delay ends."""
    call: NewTask | None = None
    """Its subscriber's call, which is stored under the claim of `holder` if all effects of the insert are new."""
    holder: Holder | None = None
    """The claim under which it is stored, if it is stored as claimed."""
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
        """The state transition that creates the effect."""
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
    """The `_id` of its document, which begins with its tenant."""
    owner: str
    """The tenant in `effect_id`. A worker refuses the effect if this differs from `tenant_id`."""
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
    queue: StoredQueue = field(default_factory=StoredQueue)
    """Its stored queue, whose name is "" for the default queue of any service."""
    default_queue: str = ""
    """The default queue of its sender, if that is known."""
    ordering_key: str = ""
    """Its stored ordering key, if it has one."""
    runs_alone: bool = False
    """Whether its last lease expired, so that it was claimed by itself."""
    batch_size: int = 0
    """The number of calls in its batch, or 0 if it was not claimed for a batch."""
    moved_to: str | None = None
    """The queue that an operator has chosen for a launch's call, or None. "" is the default queue."""
    first_created_at: datetime | None = None
    """When it was first stored, if an operator's retry of its workflow has reset `created_at`."""
    keeps_id: bool = False
    """Whether its document must outlast a short retention, so that a relay or schedule cannot store it again."""
    refusals: int = 0
    """How often a webhook's endpoint has postponed it with Retry-After."""
    charges: Charges = ()
    """Its keys and costs under its limits."""
    may_have_output: bool = False
    """Whether an earlier run has written output, or was ended before it could report that."""
    holds_lock: bool = False
    """Whether it was claimed under a limit with a concurrency of 1."""

    @property
    def task_id(self) -> str:
        """The id of a task, as Celery knows it."""
        return self.event_id

    @property
    def name(self) -> str:
        """The name of a task. A name that is not a valid id is in the form that `task_bot_id` returns."""
        return self.bot_id

    @property
    def label(self) -> str:
        """Its description in log messages."""
        return f"effect {self.effect_id}" if self.call is None else f"task {self.name}[{self.task_id}]"

    @property
    def is_suspect(self) -> bool:
        """Whether it is suspected of killing its workers; see SUSPECT_ATTEMPTS."""
        return self.runs_alone and self.attempts >= SUSPECT_ATTEMPTS


@dataclass(frozen=True, slots=True)
class Reservation:
    """A request to claim effects that were chosen beforehand, by a limit or from an announcement."""

    claim_id: str
    rows: Sequence[Mapping[str, Any]]
    """The chosen effects. One with `may_be_locked` is skipped if an open transaction has locked its document.

    One with `is_lock` starts under a concurrency of 1, which the claim records.
    """
    at: datetime
    """When they were chosen, in server time."""
    is_batch: bool = False
    """Whether the rows of each tenant form one batch."""
    may_be_parked: bool = False
    """Whether the effects may also be in the parked queue, which the claim then takes them out of."""
    lasting: Mapping[str, LastingPermit] | None = None
    """The lasting permits that the claim records, by effect id. It then takes the effects out of their entry queue."""


class DueEffect(NamedTuple):
    """A notice that a tenant has an effect in a stored queue, which is due in `delay_s` seconds."""

    tenant_id: str
    queue: str = ""
    delay_s: float = 0.0
    effect_id: str = ""
    """The effect's id. If it is "", the notice may stand for several effects."""
    is_unique: bool = False
    """Whether it is a unique task. A claim must then first check that no open transaction has locked it."""
    took_key: bool = False
    """Whether it became due by getting its ordering key, which no change stream announces."""
    as_inserted: Mapping[str, Any] | None = None
    """Its document from the change stream, which only the store reads."""


@dataclass(frozen=True, slots=True)
class Unblocked:
    """The result of giving free ordering keys to the effects that are next in line."""

    queues: frozenset[str]
    """The stored queues of the effects that got their keys."""
    more: Sequence[str]
    """The tenants that may have more keys to check."""
    staged: Collection[StagedKey] = ()
    """The staged work that was found, which is still blocked; see `engine/keys/staged.py`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """The effects that a worker has leased under one new `claim_id`, on which all its later writes to them filter."""

    claim_id: str
    worker: str
    effects: tuple[Effect, ...]
    claimed_at: datetime
    """When the claim was made, in server time."""
    lease_ends: float
    """When the lease ends, on the worker's monotonic clock. It is counted from when the worker sent the claim."""
    more: bool
    """Whether further effects were due."""
    dead_lettered: int = 0
    """How many malformed effects the claim has marked as failed."""
    lost: int = 0
    """How many of the chosen effects other workers claimed first."""
    tenants_with_rate: frozenset[str] = frozenset()
    """The tenants whose effects were claimed under a rate limit."""

    def __post_init__(self) -> None:
        if not self.claim_id:
            raise InvariantError("a claim needs a claim_id")


@dataclass(frozen=True, slots=True, kw_only=True)
class Unique:
    """The options by which a call is merged into a stored task with the same `key`."""

    key: str
    until_finished: bool = False
    """Whether the call may also be merged into a task that has started."""
    debounce: timedelta | None = None
    debounce_max: timedelta = timedelta(0)
    """The longest time for which debouncing may delay the task. Zero means no limit."""
    copies_result: bool = False
    """Whether the task's result must be copied to the call's id, because the result backend cannot follow a merge."""
    caller: str = ""
    """The running task that made the call. The call is never merged into it."""
    is_staged: bool = False
    """Whether the call is stored unmerged in a transaction, and merged by a worker after the commit."""
    expected: str = ""
    """The id of the waiting task that was returned to the sender of a staged call."""
    calls_seen: int = 0
    """How many calls had been merged into the `expected` task at the time."""
    awaits_key: bool = False
    """Whether the call, if it becomes a task, must wait for the key; see `engine/keys/turns.py`."""

    def may_join(self, task_id: str, *, is_waiting: bool) -> bool:
        """Return whether the call may be merged into an unfinished task that has its key."""
        return task_id != self.caller and (is_waiting or self.until_finished)


class Origin(NamedTuple):
    """The subscription and event that a task runs for."""

    sub_id: str
    event_id: str
    seq: int
    dependent: bool = False
    """Whether removing the subscription drops the call."""
    shared: bool = False
    """Whether other calls were merged into it. A pause of the subscription then does not apply to it."""
    provisional: bool = False
    """Whether the call was stored during a pause, only to keep its place in the order."""


class Beginning(NamedTuple):
    """The name and time of the first call that had a task's id, which `replace` has passed on."""

    name: str
    at: datetime


BEGINNING = "beginning"
"""The field with the `Beginning` of a task that has replaced another."""


def read_beginning(task: Mapping[str, Any]) -> Beginning | None:
    """Return the first call that had a task's id, which may be the task itself, or None if its time is damaged."""
    stored = task.get(BEGINNING)
    if isinstance(stored, dict) and (at := stored_time(stored, "at")):
        return Beginning(stored_text(stored, "name"), at)
    at = stored_time(task, "first_created_at") or stored_time(task, "created_at")
    return Beginning(stored_text(task, "bot_id"), at) if at else None


class FirstCall(NamedTuple):
    """The call from which `outbox tasks again` has made a copy, directly or through other copies."""

    task_id: str
    position: int
    """Its position in its ordering key, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewTask:
    """A call of a task that is about to be stored."""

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
    deadline: Deadline | None = None
    """How long after the call it is terminated."""
    may_exist: bool = True
    """Whether a task may already have its id. That is false if the id was generated for this call."""
    follows: bool = False
    """Whether it is a follow-on call: one that is stored with another task's outcome, such as the next of a chain.

    It may then be revoked already, or take over the id of a replaced task.
    """
    replaces: bool = False
    """Whether it takes over the id of a task that called `replace`."""
    relayed: bool = False
    """Whether it comes from a SQL transaction, and so may have been revoked since `called_at`."""
    is_occurrence: bool = False
    """Whether a schedule has made it. Its document must then be kept, so that the call is not stored again."""
    called_at: datetime | None = None
    """When it was called. An earlier revocation of its id does not apply to it."""
    has_given_id: bool = False
    """Whether the application has given its id, and so may have revoked it before making the call."""
    revoked: bool = False
    """Whether it was revoked before it is stored, or follows a task that was, and so must not run."""
    new_arguments: bool = False
    """Whether it is a retry for which the task has chosen other arguments than those of its run."""
    continues: tuple[str, ...] = ()
    """The replaced tasks whose ids a later task of its chain takes over."""
    members: tuple[ChordMember, ...] = ()
    """The chord members that cannot succeed unless this call does."""
    chord_write: ChordWrite | None = None
    """A change to a chord that is stored together with it; see `engine/workflows/chords.py`."""
    named: Named | None = None
    """Set if its sender could not compute its task's keys; see `engine/keys/named.py`."""
    awaits_relay: bool = False
    """Whether earlier calls with its keys may wait in PostgreSQL; see `running/order.py`."""
    key: OrderingKey | None = None
    """Its ordering key."""
    charges: Charges = ()
    """Its keys and costs under its task's limits."""
    kept_position: int = 0
    """The position in that key of the task that it stands in for, 0 for a new position, or less for the front."""
    keeps_key: bool = False
    """Whether it replaces the holder of an ordering key, and becomes the holder. It then has no `key` of its own."""
    unique: Unique | None = None
    """How it is merged with other calls."""
    signal: Signal | None = None
    """The signal for which a unique call is made. It is stored with the call, unless that is merged or staged."""
    waiting_signal: Signal | None = field(default=None, compare=False)
    """The signal in its message, if it counts toward its recipient's limit; see `engine/workflows/signal_lines.py`."""
    merged_calls: int = 0
    """How many other calls of the same write were merged into it."""
    origin: Origin | None = None
    """The subscription and event that have made the call."""
    matched_at: datetime | None = None
    """When the launch or the call of STORE_CALLS that made it was stored. Operators see this as its call time."""
    copy_of: FirstCall | None = None
    """The call that it repeats for an operator."""
    place: Place | None = field(default=None, compare=False)
    """Its place in a workflow, for operators."""
    trace: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The trace context of its sender."""
    chunks: tuple[Chunk, ...] = field(default=(), compare=False, repr=False)
    """The pieces of a large `message` or `chord_write` that are not stored yet."""
    result_number: int = field(default=0, compare=False, repr=False)
    """Identifies its sender's result object, which learns whether the call is a duplicate. It is not stored."""
    undo: str = ""
    """The encoded signature of the undo that it has from the start."""
    lasting_permit: LastingPermit | None = None
    """The permit that it takes over from the call that it replaces or undoes."""
    error: str = ""
    """Why it is stored as failed, without having run. It takes its ordering key only if an operator retries it."""

    def __post_init__(self) -> None:
        if is_large(self.message):
            object.__setattr__(self, "queue", str(StoredQueue.parse(self.queue).large))

    def delay(self, now: datetime) -> timedelta:
        """Return how long after `now` the task is due."""
        least = (self.unique and self.unique.debounce) or timedelta(0)
        return max(least, self.due if isinstance(self.due, timedelta) else self.due - now)

    @property
    def takes_over(self) -> bool:
        """Whether the call is stored in place of a replaced task with its id."""
        return self.may_exist and (self.follows or self.replaces)

    def continuing(self, claimed_at: datetime | None) -> NewTask:
        """Return the call as the successor of a replaced task that was claimed at `claimed_at`.

        Revocations of their common id up to that time do not apply to the successor.
        """
        if claimed_at is None:
            return self
        return replace(self, called_at=claimed_at + timedelta(milliseconds=1))

    def failing_canvas(self, task_id: str, error: str) -> NewTask:
        """Return the call of `FAIL_CANVAS` that is stored instead of this call, under the new id `task_id`."""
        message = json.dumps({**json.loads(self.message), DISCARDED_CALL: [self.task_id, self.bot_id, error]})
        queue = StoredQueue.parse(self.queue).name
        trace = only_tags(self.trace)  # For its error links.
        return NewTask(
            tenant_id=self.tenant_id, task_id=task_id, bot_id=FAIL_CANVAS, message=message, queue=queue, trace=trace
        )

    def revocation_keys(self) -> list[str]:
        """Return the keys under which an earlier revocation of a follow-on or relayed task is remembered."""
        if not (self.follows or self.relayed):
            return []
        scopes = [self.tenant_id, ALL_TENANTS, *([ALREADY_CALLED] if self.called_at else ())]
        return [task_key(scope, self.task_id) for scope in scopes]

    def is_revoked(self, revocations: Mapping[str, datetime]) -> bool:
        """Return whether the call is revoked, given what `revocations_of` has returned for it."""
        if self.revoked or not revocations:
            return self.revoked
        keys = self.revocation_keys() or [task_key(self.tenant_id, self.task_id)]
        times = [revocations[key] for key in keys if key in revocations]
        return any(self.called_at is None or at >= self.called_at for at in times)


@dataclass(frozen=True)
class StoredCall:
    """The call in a claimed task. Most fields mean the same as in `NewTask`."""

    message: str
    retries: int
    """How many retries the task has asked for. They use no attempts."""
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
    """Whether it `is_named` and no worker has computed its keys yet."""
    deadline_at: datetime | None = None
    """When it is terminated."""
    is_overdue: bool = False
    """Whether its deadline had stopped it before this claim."""
    has_followers: bool = False
    """See `StoredEffect.has_followers`."""
    unique_key: str = ""
    awaits_key: bool = False
    """Whether it must take its `unique_key` before it runs; see `engine/keys/turns.py`."""
    lasting_permit: LastingPermit | None = None
    held_keys: tuple[str, ...] = ()
    """If it `is_named`, the ordering keys and lasting limits of the tasks that wait for it."""
    position: int = 0
    """Its position in its ordering key."""
    awaits_relay: datetime | None = None
    """When it was called, if earlier calls with its ordering key may wait in PostgreSQL."""
    beginning: Beginning | None = None
    """The first call with its id, if it has replaced another."""


@dataclass(frozen=True, slots=True)
class Enqueued:
    """The result of storing calls."""

    at: datetime
    """When the tasks were created."""
    duplicates: frozenset[str] = frozenset()
    """The task ids that were stored already."""
    merged: Mapping[str, str] = field(default_factory=dict)
    """The id of the task into which each merged call went, by the call's id."""
    claimed: Sequence[Effect] = ()
    """The new tasks that were stored as already claimed."""
    expected: Mapping[str, str] = field(default_factory=dict)
    """The part of `merged` for staged calls. They are merged only after the commit, perhaps into another task."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MergedCalls:
    """The result of merging a group of staged calls, which are unique calls that were stored in transactions."""

    calls: Sequence[NewTask]
    """The calls that were merged into other tasks. Each remaining call has become a task itself."""
    merged: Mapping[str, str]
    """The id of the task into which each merged call went, by the call's id."""
    due: Sequence[DueEffect]
    """The new and changed tasks that have no ordering key."""
    ordered_tenants: Collection[str]
    """The tenants of the new and changed tasks that have an ordering key."""
    is_complete: bool
    """Whether the group contained all the staged calls of its keys."""


@dataclass(frozen=True, slots=True)
class Revoked:
    """An unfinished task that was marked as revoked, or a failed one that was cancelled to run its undos."""

    tenant_id: str
    task_id: str
    queue: str
    claimed: bool
    """Whether it was claimed, and so may be running."""
    dependents: tuple[str, ...] = ()
    """The tasks that it waits for or, if it is `replaced`, the tasks that have replaced it."""
    replaced: bool = False
    failed: bool = False
    """Whether it had failed. Its result remains that failure."""
    called: tuple[str, ...] = ()
    """Its `dependents`, and the tasks of its calls that have failed."""
