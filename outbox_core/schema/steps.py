"""Collections, validators and indexes, applied in numbered steps that are recorded in schema_versions.

Never change a released step. Add a new one, so that new and upgraded databases are identical. The comment on each index
names the query it serves.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING, Any

from pymongo import ASCENDING, DESCENDING, IndexModel
from pymongo.errors import DuplicateKeyError, OperationFailure

from outbox_core.common.limits import ALARM_TTL, DONE_TTL, RUN_TTL
from outbox_core.common.system import SystemClock
from outbox_core.common.tags import TAGS
from outbox_core.engine.keys.store.named_codec import LACKS_KEYS, NAMED_POSITION
from outbox_core.engine.limits.charges import LIMIT_KEYS
from outbox_core.engine.limits.limiters import LIMITER_TTL
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.store.limiters_codec import IDLE_AT
from outbox_core.engine.limits.store.lines_mongo import IS_PARKED
from outbox_core.engine.limits.store.survey_mongo import HAS_KEYS
from outbox_core.engine.model.causes import CAUSE, PUBLISHER, SOURCE
from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.model.effect import BOARD, LAUNCH, PROJECTION, TASK
from outbox_core.engine.model.states import LIVE, UNFINISHED, State
from outbox_core.engine.model.workers import WORKER_TTL
from outbox_core.engine.mongo.client import require_fit, required_features
from outbox_core.engine.mongo.errors import REFUSALS, translated
from outbox_core.engine.store.sweep_codec import MAY_NEED_UNDO, UNDO_CHECKED
from outbox_core.observers.consumers import LetterState
from outbox_core.schema.changes import SchemaChanges
from outbox_core.schema.index_builds import read_indexes
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.erased_codec import DONE_BUILT_IN, ERASED_WITH_PROGRESS, WITH_MESSAGE
from outbox_core.tasks.store.tag_indexes import BY_TAG, DUE_BY_TAG, STATES_BY_INDEX, tagged_in
from outbox_core.telemetry.metrics import ACTIVITY_TTL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pymongo.database import Database

    from outbox_core.engine.store.store import Store

_LEASE_POLL_S = 0.5
_clock = SystemClock()
_log = logging.getLogger("outbox.schema")
_OF_TENANT: dict[str, Any] = {
    "validator": {
        "$jsonSchema": {"required": ["tenant_id"], "properties": {"tenant_id": {"bsonType": "string", "minLength": 1}}}
    },
    # Explicit server defaults, so that existing and new collections get the same options.
    "validationLevel": "strict",
    "validationAction": "error",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Collection:
    """A collection in a step. Tenant collections require tenant_id. `replaces` names indexes of earlier steps.

    Once an `optional` collection's step is recorded, a user without privileges on it can still work.
    """

    name: str
    indexes: tuple[IndexModel, ...] = ()
    of_tenant: bool = True
    replaces: tuple[str, ...] = ()
    optional: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SchemaStep:
    """One numbered step."""

    number: int
    name: str
    collections: tuple[Collection, ...]
    needed: bool
    """Whether a worker waits for it: it has a unique index, or an index that a worker's query names in a hint.

    Any other step is applied while workers run, and possibly after later steps.
    """


def _index(name: str, *fields: str, **options: Any) -> IndexModel:  # noqa: ANN401 - the driver's options
    return IndexModel([(field, ASCENDING) for field in fields], name=name, **options)


def _done_with(field: str) -> dict[str, Any]:
    return {"state": State.DONE.value, field: {"$exists": True}}


def _by_change(name: str, kind: object) -> IndexModel:
    """For lists and searches across tenants. The keys also cover the name and the tenant."""
    return _index(name, "state", "updated_at", "_id", "bot_id", "kind", partialFilterExpression={"kind": kind})


def _by_name(name: str, kind: object) -> IndexModel:
    """For counts by state and name, from the keys alone. Retries precede a name's backlog."""
    keys = [("state", ASCENDING), ("bot_id", ASCENDING), ("attempts", DESCENDING), ("retries", DESCENDING)]
    keys += [(field, ASCENDING) for field in ("tenant_id", "waits_for", "not_before", "queue", "kind")]
    states = [state.value for state in (State.PENDING, State.BLOCKED, State.PAUSED, State.FAILED)]
    return IndexModel(keys, name=name, partialFilterExpression={"kind": kind, "state": {"$in": states}})


def _by_error(name: str, kind: object) -> IndexModel:
    """For lists of failed and retrying work with one error class. The keys also cover the groups of all errors."""
    states = [State.PENDING.value, State.FAILED.value]
    return _index(
        name,
        *("error_class", "state", "updated_at", "_id", "bot_id", "error_at"),
        *("waits_for", "attempts", "retries", "queue", "kind"),
        partialFilterExpression={"kind": kind, "error_class": {"$gt": ""}, "state": {"$in": states}},
    )


_LOG = (
    Collection(
        name="event_sequences",
        # The drain tick. Contains only tenants with undrained events.
        indexes=(_index("undrained", "tenant_id", partialFilterExpression={"undrained": True}),),
    ),
    Collection(
        name="board_events",
        indexes=(
            # Drain reads after the cursor. Keeps sequence numbers unique.
            _index("by_seq", "tenant_id", "seq", unique=True),
            # Deduplicating appends, and reading the events of a claimed batch.
            _index("by_event_id", "tenant_id", "event_id", unique=True),
        ),
    ),
)
_DRAIN = (
    Collection(name="trigger_cursors"),
    # Which batch drained an event.
    Collection(name="drain_journal", indexes=(_index("by_range", "tenant_id", "last_seq"),)),
    Collection(
        name="trigger_subscriptions",
        indexes=(_index("by_sub_id", "tenant_id", "sub_id", unique=True),),
    ),
)
_EFFECTS = (
    Collection(
        name="trigger_effects",
        indexes=(
            # Sweeps, counts and the search for invalid due times. Does not grow with history.
            _index(
                "live",
                "tenant_id",
                "state",
                "not_before",
                partialFilterExpression={"state": {"$in": [state.value for state in LIVE]}},
            ),
            # Expires done effects. Live and failed effects are not in this index.
            _index(
                "done_ttl",
                "done_at",
                expireAfterSeconds=int(DONE_TTL.total_seconds()),
                partialFilterExpression={"state": State.DONE.value},
            ),
            # Dead letters, newest last.
            _index("failed", "tenant_id", "updated_at", partialFilterExpression={"state": State.FAILED.value}),
        ),
    ),
    Collection(
        name="runs",
        indexes=(_index("run_ttl", "finished_at", expireAfterSeconds=int(RUN_TTL.total_seconds())),),
    ),
)
_BOARD = (
    # Finding a pull request's card from a comment, which carries only the link.
    Collection(name="board_cards", indexes=(_index("by_link", "tenant_id", "link"),)),
)
_PACE = (Collection(name="tenant_slots"), Collection(name="ticks", of_tenant=False))

_BOARDS = (
    Collection(name="boards", indexes=(_index("by_board_id", "tenant_id", "board_id", unique=True),)),
    Collection(
        name="board_cards",
        indexes=(
            # Moving cards when their column is renamed or removed.
            _index("by_column", "tenant_id", "board", "state"),
            # A page of a board.
            _index("by_board", "tenant_id", "board", "card_id"),
        ),
    ),
)
_LIFECYCLE = (
    # One counter per tenant, which serializes the tenant's deletions.
    Collection(name="lifecycle_sequences"),
    Collection(
        name="lifecycle_outbox",
        indexes=(
            # Consumer reads and pruning. Keeps sequence numbers unique.
            _index("by_sequence", "tenant_id", "sequence", unique=True),
            # One event per deletion or restore.
            _index("by_event_id", "tenant_id", "event_id", unique=True),
        ),
    ),
    Collection(
        name="lifecycle_consumer_cursors",
        indexes=(
            # Consumer lag and the pruning limit. Keeps registrations unique.
            _index("by_consumer_id", "tenant_id", "consumer_id", unique=True),
            # The consumer tick: due consumers across tenants. Contains only active consumers.
            _index(
                "due", "next_poll_at", "consumer_id", partialFilterExpression={"retired_at": None, "paused_at": None}
            ),
        ),
    ),
    Collection(
        name="lifecycle_dead_letters",
        indexes=(
            # Pages of dead letters by state, for operators and replaying consumers.
            _index("by_state", "tenant_id", "state", "_id"),
            # The consumer tick: pending replays across tenants. Contains only those dead letters.
            _index(
                "replaying", "tenant_id", "consumer_id", partialFilterExpression={"state": LetterState.REPLAYING.value}
            ),
            # Pruning old resolved dead letters.
            _index(
                "resolved", "tenant_id", "settled_at", partialFilterExpression={"state": LetterState.RESOLVED.value}
            ),
        ),
    ),
    Collection(
        name="run_audit",
        indexes=(
            # The newest audit records.
            _index("by_time", "tenant_id", "at", "_id"),
            # The newest audit records by code, and the history of a card or consumer.
            _index("by_code", "tenant_id", "code", "at", "_id"),
            _index("by_subject", "tenant_id", "subject", "at", "_id"),
        ),
    ),
    Collection(
        name="board_cards",
        # Reconciliation reads live cards by id without scanning deleted ones.
        indexes=(_index("live", "tenant_id", "card_id", partialFilterExpression={"deleted_at": None}),),
    ),
)

_OPERATORS = (
    Collection(
        name="trigger_effects",
        indexes=(
            # Each index ends with the state. Otherwise the server may fetch every document to count them.
            #
            # Dead letters by time. The keys also cover the other filters.
            _index(
                "dead",
                "tenant_id",
                "updated_at",
                "_id",
                "kind",
                "sub_id",
                "bot_id",
                "error_class",
                "state",
                partialFilterExpression={"state": State.FAILED.value},
            ),
            # Subscriptions with paused effects, and each one's effects in due order.
            _index(
                "paused",
                "tenant_id",
                "sub_id",
                "not_before",
                "state",
                partialFilterExpression={"state": State.PAUSED.value},
            ),
            # The newest done effects, and counts by outcome.
            _index(
                "done", "tenant_id", "done_at", "outcome", "state", partialFilterExpression={"state": State.DONE.value}
            ),
        ),
        # That index lacks the keys for pagination and filtering.
        replaces=("failed",),
    ),
    Collection(
        name="lifecycle_dead_letters",
        # Dead letters by time, as above.
        indexes=(_index("dead", "tenant_id", "state", "parked_at", "_id", "consumer_id", "failure_class"),),
    ),
    Collection(
        name="drain_journal",
        # Batches that overlap a range of sequence numbers, found from the keys.
        indexes=(_index("range", "tenant_id", "last_seq", "first_seq"),),
        replaces=("by_range",),
    ),
    Collection(
        name="board_events",
        # A card's history, newest first.
        indexes=(_index("by_card", "tenant_id", "subject", "seq", partialFilterExpression={"source": BOARD}),),
    ),
    Collection(
        name="trigger_subscriptions",
        # A bot's subscriptions in one or all tenants, for pausing and resuming it.
        indexes=(_index("by_bot", "bot_id", "tenant_id"),),
    ),
    Collection(
        name="lifecycle_consumer_cursors",
        # Paused consumers across tenants.
        indexes=(_index("paused", "paused_at", partialFilterExpression={"paused_at": {"$type": "date"}}),),
    ),
    # The subscription sets that journal entries refer to, read only by id.
    Collection(name="rule_sets"),
    # Subscription versions, read by id or by subscription.
    Collection(name="rule_versions", indexes=(_index("by_sub_id", "tenant_id", "sub_id"),)),
    Collection(
        name="pauses",
        # The sweep: recently lifted pauses. Listings and metrics read all active pauses.
        indexes=(_index("lifted", "lifted_at", partialFilterExpression={"lifted_at": {"$type": "date"}}),),
        of_tenant=False,
    ),
    # Counters and conditions reported by workers. These few documents are read in full.
    Collection(name="counters", of_tenant=False),
    Collection(
        name="alarms",
        indexes=(_index("alarm_ttl", "last_at", expireAfterSeconds=int(ALARM_TTL.total_seconds())),),
        of_tenant=False,
    ),
)

_QUEUES = (
    Collection(
        name="trigger_effects",
        indexes=(
            # Claims, and the sweep of named queues.
            _index(
                "queued",
                "queue",
                "tenant_id",
                "state",
                "rank",
                "not_before",
                partialFilterExpression={"state": {"$in": [state.value for state in LIVE]}},
            ),
        ),
    ),
    Collection(
        name="revocations",
        indexes=(_index("revocation_ttl", "at", expireAfterSeconds=int(RUN_TTL.total_seconds())),),
        of_tenant=False,
    ),
)

_ACTIVITY = (
    Collection(
        name="activity",
        # The charts.
        indexes=(_index("activity_ttl", "minute", expireAfterSeconds=int(ACTIVITY_TTL.total_seconds())),),
        of_tenant=False,
    ),
)

_BLOCKED: dict[str, Any] = {"partialFilterExpression": {"state": State.BLOCKED.value}}
_FLOW = (
    Collection(
        name="trigger_effects",
        indexes=(
            # The first blocked effect of each ordering key.
            _index("ordered", "tenant_id", "ordering_key", "position", "_id", "state", **_BLOCKED),
            # Listings and counts of blocked effects.
            _index("blocked", "tenant_id", "state", "not_before", **_BLOCKED),
            # Lets one effect hold each ordering key.
            _index("key_held", "tenant_id", "ordering_key", unique=True, partialFilterExpression={"key_held": True}),
            # Ordering keys that may be free.
            _index("key_changed", "tenant_id", "key_changed", partialFilterExpression={"key_changed": True}),
        ),
    ),
    Collection(
        name="ordering_keys", indexes=(_index("key_ttl", "at", expireAfterSeconds=int(DONE_TTL.total_seconds())),)
    ),
    Collection(
        name="limiters",
        indexes=(_index("limiter_ttl", "granted_at", expireAfterSeconds=int(LIMITER_TTL.total_seconds())),),
        of_tenant=False,
    ),
    # The sweep, and a tenant's schedules.
    Collection(name="schedules", indexes=(_index("due", "check_at"), _index("by_tenant", "tenant_id"))),
)

_CHORDS = (
    Collection(
        name="chords",
        indexes=(
            # All documents of a chord, when it ends.
            _index("by_chord", "tenant_id", "chord_id"),
            # The check after each part.
            _index("waiting", "tenant_id", "chord_id", "waiting", partialFilterExpression={"waiting": True}),
            _index("chord_ttl", "expires_at", expireAfterSeconds=0, sparse=True),
        ),
    ),
)

_RESULTS = (
    Collection(
        name="trigger_effects",
        # A task by its id alone.
        indexes=(_index("by_task_id", "event_id", partialFilterExpression={"kind": TASK}),),
    ),
    Collection(name="results", indexes=(_index("result_ttl", "expires_at", expireAfterSeconds=0),), of_tenant=False),
)

_UNIQUE = (
    Collection(
        name="trigger_effects",
        # The unfinished tasks of a unique key.
        indexes=(
            _index(
                "by_unique_key",
                "tenant_id",
                "unique_key",
                partialFilterExpression={
                    "unique_key": {"$gt": ""},
                    "state": {"$in": [state.value for state in UNFINISHED]},
                },
            ),
        ),
    ),
    Collection(
        name="unique_keys", indexes=(_index("key_ttl", "at", expireAfterSeconds=int(DONE_TTL.total_seconds())),)
    ),
)

_FAILED_UNIQUE = {"unique_key": {"$gt": ""}, "state": State.FAILED.value}
_ENTITIES = (
    Collection(
        name="trigger_effects",
        # The failed tasks of a unique key.
        indexes=(
            _index(
                "failed_by_unique_key",
                "unique_key",
                "tenant_id",
                "moves_signals",
                partialFilterExpression=_FAILED_UNIQUE,
            ),
        ),
    ),
)

_DEAD: dict[str, Any] = {"partialFilterExpression": {"state": State.FAILED.value}}
_OPERATING = (
    Collection(
        name="trigger_effects",
        indexes=(
            _by_change("tasks", TASK),
            # Dead letters of one bot or task, and of one error class. The keys also cover the other filters.
            _index(
                "dead_by_name",
                "bot_id",
                "tenant_id",
                "updated_at",
                "_id",
                "kind",
                "sub_id",
                "error_class",
                "state",
                **_DEAD,
            ),
            _index(
                "dead_by_error",
                "error_class",
                "tenant_id",
                "updated_at",
                "_id",
                "kind",
                "sub_id",
                "bot_id",
                "state",
                **_DEAD,
            ),
        ),
    ),
    # Workers' reports. These few documents are read in full.
    Collection(
        name="workers",
        indexes=(_index("worker_ttl", "seen_at", expireAfterSeconds=int(WORKER_TTL.total_seconds())),),
        of_tenant=False,
        optional=True,
    ),
)

_TASK_STATISTICS = (
    Collection(
        name="trigger_effects",
        indexes=(_by_name("tasks_by_name", TASK),),
    ),
    Collection(
        name="activity",
        # Expires the statistics of tasks' runs.
        indexes=(_index("task_runs_ttl", "expires_at", expireAfterSeconds=0),),
        of_tenant=False,
    ),
)

_RELATED: dict[str, Any] = {"partialFilterExpression": {"related": {"$exists": True}}}
_WORKFLOWS = (
    # The tasks and chords of a workflow, from any of its ids.
    Collection(name="trigger_effects", indexes=(_index("related", "related", "created_at", **_RELATED),)),
    Collection(name="chords", indexes=(_index("related", "related", **_RELATED),)),
)

_POLLING = (
    Collection(
        name="trigger_effects",
        indexes=(
            # Workers' polls for due effects and expiring leases. Their cost does not grow with the number of tenants.
            _index(
                "due",
                "state",
                "queue",
                "not_before",
                "tenant_id",
                partialFilterExpression={"state": {"$in": [state.value for state in LIVE]}},
            ),
        ),
    ),
)

_WITH_CHUNKS: dict[str, Any] = {"partialFilterExpression": {"chunks": {"$exists": True}}}
_CHUNKS = (
    # The chunks whose use is due to be checked.
    Collection(name="chunks", indexes=(_index("check", "check_at"),), optional=True),
    # The documents that need a chunk.
    Collection(name="trigger_effects", indexes=(_index("by_chunk", "chunks", **_WITH_CHUNKS),)),
    Collection(name="chords", indexes=(_index("by_chunk", "chunks", **_WITH_CHUNKS),)),
)

_CAUSES = (
    Collection(
        name="trigger_effects",
        indexes=(
            _by_error("tasks_by_error", TASK),
            # The list of workflows. Other tasks are not in it.
            _index(
                "tasks_in_workflows",
                *("state", "updated_at", "_id", "kind", "bot_id"),
                partialFilterExpression={
                    "kind": TASK,
                    "$or": [{field: {"$exists": True}} for field in ("related", "members", "steps")],
                },
            ),
        ),
    ),
)

_PERIODIC = (
    Collection(
        name="schedules",
        indexes=(
            # The due schedules of tasks: an app's entries, or with app "" those that were set at run time.
            _index("tasks_due", "app", "fire_at"),
            # An operator's commands.
            _index("tasks_by_name", "name", "tenant"),
            # The metric of failing schedules.
            _index("tasks_failed", "has_failed", partialFilterExpression={"has_failed": True}),
        ),
    ),
)

_LIMITS = (
    Collection(
        name="limiters",
        # Workers' polls for holds and overrides.
        indexes=(_index("held", "held_until", sparse=True), _index("overridden", "override.at", sparse=True)),
        of_tenant=False,
    ),
)

_RETENTION = (
    Collection(
        name="trigger_effects",
        indexes=(
            # Expires the done tasks that are kept for less than a week.
            _index("keep_ttl", "expires_at", expireAfterSeconds=0, partialFilterExpression=_done_with("expires_at")),
            # Those that a workflow or a check for duplicates may still need.
            _index("review", "review_at", partialFilterExpression=_done_with("review_at")),
        ),
    ),
)

_OF_EVENTS = {"$in": [LAUNCH, PROJECTION]}
_BOTS = (
    Collection(
        name="trigger_effects",
        # Earlier releases name the indexes of tasks, so those cannot be replaced by wider ones.
        indexes=(
            _by_change("bots", _OF_EVENTS),
            _by_name("bots_by_name", _OF_EVENTS),
            _by_error("bots_by_error", _OF_EVENTS),
        ),
    ),
)

_MATCHES = (
    Collection(
        name="trigger_effects",
        # The match of a subscribed task, by the id of its call.
        indexes=(_index("by_call_id", "call_id", partialFilterExpression={"call_id": {"$exists": True}}),),
    ),
)

_OF_EVENT = (f"trace.{SOURCE}", "origin.event_id")
_EVENT_LISTS = (
    Collection(
        name="board_events",
        # Lists of events, newest first. The last keys let a second term be checked without reading the event.
        indexes=(
            _index("by_time", "recorded_at", "seq", "tenant_id"),
            _index("by_tenant", "tenant_id", "recorded_at", "seq", "type"),
            _index("by_type", "type", "recorded_at", "seq", "tenant_id"),
            _index(
                "by_subject",
                *("subject", "recorded_at", "seq", "tenant_id", "type"),
                partialFilterExpression={"subject": {"$gt": ""}},
            ),
        ),
    ),
    Collection(
        name="trigger_effects",
        # Erasure: the tasks that an event has led to. Other tasks are not in it.
        indexes=(
            _index(
                "by_event",
                *_OF_EVENT,
                partialFilterExpression={"$or": [{field: {"$exists": True}} for field in _OF_EVENT]},
            ),
        ),
    ),
)

_FOLLOWING = (
    # The tenants with new events. An event's own time cannot tell, because it may be stored long after that.
    Collection(name="event_sequences", indexes=(_index("numbered", "numbered_at"),)),
)

_LAUNCHES: dict[str, Any] = {"partialFilterExpression": {"kind": LAUNCH}}
_DELIVERIES = (
    Collection(
        name="trigger_effects",
        # A subscription's newest launches, in all tenants and in one. Claims and outcomes change none of the keys.
        indexes=(
            _index("launches", "sub_id", "created_at", "seq", **_LAUNCHES),
            _index("launches_by_tenant", "sub_id", "tenant_id", "created_at", "seq", **_LAUNCHES),
        ),
    ),
)

_NAMED = (
    Collection(
        name="trigger_effects",
        # The calls by name that have not been given their keys, in the order stored. Other calls are not in it.
        indexes=(_index("named", "tenant_id", "bot_id", NAMED_POSITION, "_id", partialFilterExpression=LACKS_KEYS),),
    ),
)

_OF_WORK = {"by_batch": "batches", "by_cause": f"trace.{CAUSE}", "by_publisher": f"trace.{PUBLISHER}"}
_HISTORY = (
    # The run records of tasks and webhooks whose retention may have ended. Without it, they are kept for RUN_TTL.
    Collection(name="runs", indexes=(_index("review", "review_at", "bot_id", "finished_at"),)),
    # The names of subscribed tasks, and the subscriptions whose routes are out of date.
    Collection(name="trigger_subscriptions", indexes=(_index("by_route", "bot_id", "route", "mode"),)),
    Collection(
        name="board_events",
        # Erasure: the events that a batch has had, and those that work has published. Other events are not in them.
        indexes=tuple(
            _index(name, field, partialFilterExpression={field: {"$exists": True}}) for name, field in _OF_WORK.items()
        ),
    ),
    Collection(
        name="trigger_effects",
        indexes=(
            # Erasure: the finished built-in tasks that may still have copies of other tasks' data.
            _index("built_in", "tenant_id", "bot_id", partialFilterExpression={**DONE_BUILT_IN, "$or": WITH_MESSAGE}),
        ),
    ),
)

_DEADLINES = (
    Collection(
        name="trigger_effects",
        indexes=(
            # Polls and the sweep: the calls with deadlines that are unfinished, or have failed and still have undos.
            _index("deadlines", DEADLINE_AT, partialFilterExpression={DEADLINE_AT: {"$exists": True}}),
            # Polls and the sweep: the tasks that have ended without success, and whose undos have not been started.
            _index("missed_undos", "has_undo", "without_undo", UNDO_CHECKED, partialFilterExpression=MAY_NEED_UNDO),
        ),
    ),
)

_KEYS = (
    Collection(
        name="trigger_effects",
        indexes=(
            # The first calls of a line. Calls without a limit are in neither of these indexes.
            _index("parked", "queue", LINE, "rank", "not_before", partialFilterExpression=IS_PARKED),
            # The backlog of a full key, which is parked in bulk.
            _index("keyed", "queue", LIMIT_KEYS, "rank", "not_before", partialFilterExpression=HAS_KEYS),
        ),
    ),
    Collection(
        name="limiters",
        indexes=(
            # The lines that are due, and those that were written under other limits.
            _index("lines_due", "of_queue", "wake_at", partialFilterExpression={"of_queue": {"$exists": True}}),
            _index("lines_by_rules", "of_queue", "rules", partialFilterExpression={"of_queue": {"$exists": True}}),
            # The sweep wakes the lines that were written longest ago.
            _index("lines_by_age", "of_queue", "written_at", partialFilterExpression={"of_queue": {"$exists": True}}),
            # Polls read the holds and overrides of whole limits, and operators those of one limit's keys.
            _index("holds_by_limit", "limit", "held_until", partialFilterExpression={"held_until": {"$exists": True}}),
            _index("overrides_by_limit", "limit", "_id", partialFilterExpression={"override.at": {"$exists": True}}),
            # The sweep deletes idle limiters.
            _index("idle", IDLE_AT, sparse=True),
        ),
        of_tenant=False,
    ),
)

_KEY_TURN_KEYS = ("queue", "tenant_id", LIMIT_KEYS, "rank", "not_before")
_KEY_TURNS = (
    Collection(
        name="trigger_effects",
        # The calls of the keys whose turns are next in one tenant.
        indexes=(_index("key_turns", *_KEY_TURN_KEYS, partialFilterExpression=HAS_KEYS),),
    ),
)

_TAG_KEYS = (TAGS, "state", "updated_at", "_id", "bot_id", "kind")
_DUE_TAG_KEYS = (TAGS, "state", "not_before", "_id", "bot_id", "kind")
_TAGS = (
    Collection(
        name="trigger_effects",
        indexes=(
            # The calls with a tag, in the order of the index `tasks`. Calls without tags are not in it.
            _index(BY_TAG, *_TAG_KEYS, partialFilterExpression={TAGS: {"$exists": True}}),
            # The same calls, divided so that a rare state is not looked for among the calls of a common one.
            *(
                _index(name, *_TAG_KEYS, partialFilterExpression=tagged_in(*states))
                for name, states in STATES_BY_INDEX.items()
            ),
            _index(DUE_BY_TAG, *_DUE_TAG_KEYS, partialFilterExpression=tagged_in(TaskState.WAITING)),
        ),
    ),
    # The ended chords whose bodies hold tags, which must not outlast the chords' tasks.
    Collection(name="chords", indexes=(_index("review", "review_at", sparse=True),)),
)

_OUTPUT = (
    # The pages whose call is due to be checked. A page leaves it after that, unless it is a stream's first.
    Collection(
        name="task_output",
        indexes=(_index("check", "check_at", partialFilterExpression={"check_at": {"$exists": True}}),),
        optional=True,
    ),
)

_PROGRESS = (
    Collection(
        name="trigger_effects",
        # The progress that an erasure by release 0.7.0 has left. The index is empty otherwise.
        indexes=(_index("erased_progress", "erased", partialFilterExpression=ERASED_WITH_PROGRESS),),
    ),
)

_NAMES = (
    Collection(
        name="trigger_effects",
        indexes=(
            # The done tasks of one name. A task has no key in it until it is done.
            _index(
                "done_by_name",
                *("bot_id", "updated_at", "_id", "state", "kind"),
                partialFilterExpression={"kind": TASK, "state": State.DONE.value},
            ),
        ),
    ),
)

STEPS = (
    SchemaStep(number=1, name="log", collections=_LOG, needed=True),
    SchemaStep(number=2, name="drain", collections=_DRAIN, needed=True),
    SchemaStep(number=3, name="effects", collections=_EFFECTS, needed=True),
    SchemaStep(number=4, name="board", collections=_BOARD, needed=True),
    SchemaStep(number=5, name="pace", collections=_PACE, needed=True),
    SchemaStep(number=6, name="boards", collections=_BOARDS, needed=True),
    SchemaStep(number=7, name="lifecycle", collections=_LIFECYCLE, needed=True),
    SchemaStep(number=8, name="operators", collections=_OPERATORS, needed=True),
    SchemaStep(number=9, name="queues", collections=_QUEUES, needed=True),
    # Only expires the charts' figures.
    SchemaStep(number=10, name="activity", collections=_ACTIVITY, needed=False),
    SchemaStep(number=11, name="flow", collections=_FLOW, needed=True),
    SchemaStep(number=12, name="chords", collections=_CHORDS, needed=True),
    SchemaStep(number=13, name="results", collections=_RESULTS, needed=True),
    SchemaStep(number=14, name="unique", collections=_UNIQUE, needed=True),
    SchemaStep(number=15, name="operating", collections=(*_OPERATING, *_TASK_STATISTICS, *_WORKFLOWS), needed=True),
    SchemaStep(number=16, name="polling", collections=_POLLING, needed=True),
    SchemaStep(number=17, name="chunks", collections=_CHUNKS, needed=True),
    # Only operators list tasks by error or workflow.
    SchemaStep(number=18, name="causes", collections=_CAUSES, needed=False),
    SchemaStep(number=19, name="periodic", collections=_PERIODIC, needed=True),
    SchemaStep(number=20, name="limits", collections=_LIMITS, needed=True),
    # A worker reviews retention once this is applied. Until then, done tasks are kept longer.
    SchemaStep(number=21, name="retention", collections=_RETENTION, needed=False),
    # Only operators list and count the work of events.
    SchemaStep(number=22, name="bots", collections=_BOTS, needed=False),
    # Until this is applied, a match is found by computing the ids of launches.
    SchemaStep(number=23, name="matches", collections=_MATCHES, needed=False),
    # Only operators list and erase events.
    SchemaStep(number=24, name="events", collections=_EVENT_LISTS, needed=False),
    # Until this is applied, each poll of a process that follows events reads every tenant's counter.
    SchemaStep(number=25, name="following", collections=_FOLLOWING, needed=False),
    # Only operators list a subscription's deliveries.
    SchemaStep(number=26, name="deliveries", collections=_DELIVERIES, needed=False),
    # Until this is applied, the calls by name that lack their keys are found among a tenant's unfinished effects.
    SchemaStep(number=27, name="named", collections=_NAMED, needed=False),
    # Until this is applied, an erasure reads all of a tenant's finished tasks.
    SchemaStep(number=28, name="history", collections=_HISTORY, needed=False),
    # Until this is applied, workers search the unfinished effects for deadlines, and start no undo that was missed.
    SchemaStep(number=29, name="deadlines", collections=_DEADLINES, needed=False),
    # Until this is applied, the calls of other keys wait until a full key's backlog is parked, and lines are slower.
    SchemaStep(number=30, name="keys", collections=_KEYS, needed=False),
    # Only operators list tasks by tag.
    SchemaStep(number=31, name="tags", collections=_TAGS, needed=False),
    # Until this is applied, the first page creates the collection, and the sweep reads all of it.
    SchemaStep(number=32, name="output", collections=_OUTPUT, needed=False),
    # Until this is applied, the done tasks of a name are found among all done tasks.
    SchemaStep(number=33, name="names", collections=_NAMES, needed=False),
    # Until this is applied, the progress of a task that release 0.7.0 has erased is hidden, but stays until it expires.
    SchemaStep(number=34, name="progress", collections=_PROGRESS, needed=False),
    # Until this is applied, only the keys of a queue's first calls and of its lines take turns.
    SchemaStep(number=35, name="key_turns", collections=_KEY_TURNS, needed=False),
    # Until this is applied, a signal that starts an entity reads all of its tenant's failed effects.
    SchemaStep(number=36, name="entities", collections=_ENTITIES, needed=False),
)


def pending_steps(database: Database[dict[str, Any]]) -> Sequence[str]:
    """Return the names of the steps that are not recorded or lack an index, as after a restore without indexes."""
    with translated():
        return [step.name for step in _pending(database, STEPS)]


def background_steps() -> frozenset[str]:
    """Return the names of the steps that workers do not wait for."""
    return frozenset(step.name for step in STEPS if not step.needed)


def _pending(database: Database[dict[str, Any]], steps: Sequence[SchemaStep]) -> list[SchemaStep]:
    @cache
    def ready(collection: str) -> frozenset[str]:
        return read_indexes(database, collection).ready

    def has_indexes(collection: Collection) -> bool:
        try:
            return all(model.document["name"] in ready(collection.name) for model in _indexes(collection))
        except OperationFailure as error:
            if collection.optional and error.code in REFUSALS:
                return True
            raise

    def is_indexed(step: SchemaStep) -> bool:
        return all(map(has_indexes, step.collections))

    applied = {found["_id"] for found in database["schema_versions"].find({}, {"_id": 1})}
    return [step for step in steps if step.number not in applied or not is_indexed(step)]


def apply_steps(database: Database[dict[str, Any]], *, needed_only: bool = False) -> Sequence[str]:
    """Apply the pending steps in order and return their names. Safe to interrupt, and to call concurrently.

    With `needed_only`, leave out the steps that workers do not wait for, unless the database is new. Raises
    ConfigurationError if the server is too old or not a replica set, because transactions would not work.
    """
    require_fit(database)
    with required_features():
        steps = _pending(database, STEPS)
        if needed_only and len(steps) < len(STEPS):
            steps = [step for step in steps if step.needed]
        if not steps:
            return []
        changes = SchemaChanges(database)
        try:
            steps = _await_turn(changes, steps)
            for step in steps:
                _apply(changes, step)
            if steps:
                _add_validators(changes)
        finally:
            changes.lease.release()
    return [step.name for step in steps]


def _await_turn(changes: SchemaChanges, steps: list[SchemaStep]) -> list[SchemaStep]:
    """Take the lease and return the steps that are still pending, or return none if another process applies them."""
    database = changes.database
    while steps and not changes.lease.take():
        if changes.is_report_due("lease"):
            _log.info("waiting for another process, %s, to apply step %s", changes.lease.holder, steps[0].name)
        for name in {collection.name for collection in steps[0].collections}:
            if read_indexes(database, name).building:  # That process may lack the privileges for this.
                changes.free_writes(name)
        _clock.sleep(_LEASE_POLL_S)
        steps = _pending(database, steps)
    return _pending(database, steps)


def _apply(changes: SchemaChanges, step: SchemaStep) -> None:
    for collection in step.collections:
        _ensure(changes, collection)
    with suppress(DuplicateKeyError):  # The step lacked an index, or another process has applied it too.
        changes.database["schema_versions"].insert_one(
            {"_id": step.number, "name": step.name, "applied_at": datetime.now(UTC)}
        )


def complete_schema(database: Database[dict[str, Any]]) -> Sequence[str]:
    """Apply the pending steps, and add any validator that an earlier user could not. Return what was applied."""
    if applied := apply_steps(database):
        return applied
    with translated():
        return [f"validator of {name}" for name in _add_validators(SchemaChanges(database))]


def _add_validators(changes: SchemaChanges) -> list[str]:
    """Give a validator to each tenant collection that has none, and return their names. Warn once about the rest."""
    of_tenant = {one.name for step in STEPS for one in step.collections if one.of_tenant}
    collections = changes.database.list_collections()
    unchecked = {found["name"] for found in collections if not found["options"].get("validator")}
    missing = sorted(of_tenant & unchecked)
    added = [name for name in missing if changes.modify(name, _OF_TENANT)]
    if refused := [name for name in missing if name not in added]:
        _log.warning(
            "no tenant_id validator on %s, because this MongoDB user may not run collMod; "
            "run `outbox schema` as a user who also has dbAdmin on the database",
            ", ".join(refused),
        )
    return added


def ensure_shard_indexes(database: Database[dict[str, Any]]) -> None:
    """Index the tenant where no complete index starts with it. Not a step, because only a sharded cluster needs it."""
    changes = SchemaChanges(database)
    for name in ("trigger_effects", "runs", "chunks", "task_output"):
        _ensure(changes, Collection(name=name, indexes=(_index("shard_key", "tenant_id"),)))


def current_indexes() -> dict[str, list[IndexModel]]:
    """Return the indexes of each collection once all steps are applied."""
    indexes: dict[str, list[IndexModel]] = {}
    for step in STEPS:
        for collection in step.collections:
            indexes.setdefault(collection.name, []).extend(_indexes(collection))
    return indexes


def _indexes(collection: Collection) -> list[IndexModel]:
    """Return the indexes that no later step replaces."""
    replaced = {
        name for step in STEPS for later in step.collections if later.name == collection.name for name in later.replaces
    }
    return [model for model in collection.indexes if model.document["name"] not in replaced]


def _ensure(changes: SchemaChanges, collection: Collection) -> None:
    changes.create(collection.name, _OF_TENANT if collection.of_tenant else {})
    if indexes := _indexes(collection):
        changes.build(collection.name, indexes)
    for name in collection.replaces:
        changes.drop_index(collection.name, name)


class MongoSchema:
    """The schema of a store's database, with the methods that `PostgresMaintenance` has for its own."""

    def __init__(self, store: Store) -> None:
        self._database = store.database

    def ensure_schema(self, *, needed_only: bool = False) -> Sequence[str]:
        """Call `apply_steps`."""
        return apply_steps(self._database, needed_only=needed_only)

    def pending_schema(self) -> Sequence[str]:
        """Call `pending_steps`."""
        return pending_steps(self._database)
