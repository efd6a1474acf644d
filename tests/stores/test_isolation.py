"""A handle of one tenant never returns or changes another's row: every call of every port, enumerated (L21)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.boards.model import Binding, Board
from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.checks import Checks
from outbox_core.engine.keys.named import Named
from outbox_core.engine.keys.staged import EVENTS_KEY, StagedKey
from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.model.dead_letters import DeadFilter, LetterPosition
from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.leases import Held
from outbox_core.engine.model.operator_request import OperatorRequest, operator_request
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.store.protocols import CallKeys, Settled
from outbox_core.engine.workflows.chord_writes import ChordEnded, ChordStarted
from outbox_core.engine.workflows.chords import CHECK, check_call
from outbox_core.engine.workflows.paths import PathChange
from outbox_core.engine.workflows.places import Place
from outbox_core.engine.workflows.signal_lines import WaitingSignal, delivery_prefix
from outbox_core.engine.workflows.stand_ins import KEPT_AS
from outbox_core.engine.workflows.steps import SentRecord, Signal, StepKind, StoredStep, Undo, Workflow
from outbox_core.engine.workflows.store.inbox_mongo import Entity
from outbox_core.engine.workflows.store.steps_codec import signal_receipt_key
from outbox_core.errors import (
    BoardNotFoundError,
    CallEndedError,
    CardNotFoundError,
    ClaimLostError,
    ConsumerNotFoundError,
    ContentionError,
    EffectNotFoundError,
    InvalidInputError,
    InvariantError,
    LeaseLostError,
    LetterNotFoundError,
    SubscriptionNotFoundError,
)
from outbox_core.events.model import Horizon
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import Backlog, EventRange, JournalEntry
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.observers.cards import Card
from outbox_core.observers.consumers import ConsumerSnapshot
from outbox_core.observers.store.protocols import StreamPage
from outbox_core.observers.store.stream import MongoLifecycleStream
from outbox_core.operations.erasing.store.mongo import MongoTenantData
from outbox_core.operations.events.store.erasing import MongoEventData
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.operations.tasks.store.moving import MongoTenantTasks
from outbox_core.subscriptions.endpoints import endpoint_key
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.results import MongoResults
from tests.engine.world import use_limiter
from tests.harness.examples import (
    append,
    by_edge,
    claim,
    dead_event,
    done,
    event,
    materialize,
    new_effect,
    run_record,
    said,
    settle_claim,
    subscription,
)
from tests.harness.faults import PORTS, port_methods
from tests.harness.lifecycle import begun, deletion, register, tell, tell_many
from tests.harness.surroundings import as_observed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.store.store import Tenant
    from tests.harness.base import Harness

HOLD = timedelta(seconds=30)
LEASE = timedelta(seconds=60)
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
SAID = OperatorRequest(by="ann", why="rows are gone", operation="op-1")
COLLECTIONS = (
    "event_sequences",
    "board_events",
    "trigger_cursors",
    "trigger_subscriptions",
    "trigger_effects",
    "runs",
    "drain_journal",
    "rule_sets",
    "rule_versions",
    "tenant_slots",
    "board_cards",
    "boards",
    "lifecycle_sequences",
    "lifecycle_outbox",
    "lifecycle_consumer_cursors",
    "lifecycle_dead_letters",
    "run_audit",
    "pauses",
    "chords",
    "ordering_keys",
    "unique_keys",
)


class Victim:
    """All that the tenant `other` has, and what somebody could know of it."""

    def __init__(self, harness: Harness) -> None:
        self.harness = harness
        store = harness.other
        for key in ("held", "free"):
            store.effects.unblock()
            call = {"bot_id": "bot", "message": "{}", "queue": "ordered", "key": OrderingKey(key)}
            store.effects.enqueue([NewTask(tenant_id="other", task_id=key, waiting_signal=_SIGNAL, **call)])
        started = ChordStarted("theirs", "{}", ["member"])
        store.effects.enqueue(
            [NewTask(tenant_id="other", task_id="c", bot_id=CHECK, message="{}", chord_write=started)]
        )
        use_limiter(harness.store, "other|bot")
        append(store, "e1", "e2", source="board", subject="c1")
        read = store.part(MongoDrainProgress).load()
        entry = JournalEntry(entry_id="j", follows="", first_seq=1, last_seq=2, rows=1, skips=())
        assert store.part(MongoDrainProgress).commit(read, seq=2, marks=(), poison=read.poison, entry=entry)
        store.part(MongoSubscriptions).add(subscription(tenant="other"))
        self.rules = store.part(MongoSubscriptions).remember(store.part(MongoSubscriptions).enabled())
        with store.transactions.begin() as transaction:
            self.card = store.part(MongoCards).put(
                Card(tenant_id="other", card_id="c1", link="l", board="b", state="todo"), transaction
            )
            gone = Card(tenant_id="other", card_id="gone", deleted_at=harness.now())
            store.part(MongoCards).put(gone, transaction)
            board = Board(tenant_id="other", board_id="b", columns=("todo",), binding=Binding(kind="k", target="t"))
            self.board = store.part(MongoBoards).put(board, transaction)
            transaction.commit()
        materialize(store, 3, now=harness.now())
        finished = claim(store, 1, LEASE)
        settle_claim(store.effects, finished, {"other|e1|sub": done(run_record(harness.now()))})
        self.claim = claim(store, 1, LEASE)
        harness.change("trigger_effects", _HELD, not_before=harness.now() - LEASE)
        failed = claim(store, 1, LEASE)
        settle_claim(store.effects, failed, {_FAILED: by_edge(lifecycle.FAIL)})
        store.effects.materialize([dead_event("other|e9", tenant="other")], harness.now())
        store.effects.materialize([new_effect(8, tenant="other", paused=True)], harness.now())
        assert harness.store.part(MongoPauses).pause(Scope(PauseKind.BOT, "other", "resting"), SAID)
        store.effects.mark_shutdown("stopped")
        self.event, self.parked = tell_many(store, 2)
        with store.transactions.begin() as transaction:
            store.part(MongoLifecycleStream).audit(self.event, "ann", "why", transaction)
            transaction.commit()
        self.lease = begun(store, "theirs")
        assert as_observed(store).consumers.acknowledge(self.lease, read=0, sequence=1)
        assert as_observed(store).consumers.dead_letter(
            self.lease, self.parked, read=1, attempts=10, failure_class="KeyError"
        )
        assert as_observed(store).consumers.ask_replay("theirs", self.parked.event_id, "ann", "")
        assert as_observed(store).consumers.dead_letter(
            begun(store, "unresolved"), self.event, read=0, attempts=10, failure_class="KeyError"
        )

    def everything(self) -> dict[str, list[dict[str, Any]]]:
        own = {name: self.harness.raw(name, tenant_id="other") for name in COLLECTIONS}
        failures = [one["failures"] for one in self.harness.raw("activity")]
        return {**own, "failures": failures, "results": self.harness.raw("results")}

    def effects(self, **equal: object) -> list[StoredEffect]:
        return list(map(StoredEffect, self.harness.raw("trigger_effects", tenant_id="other", **equal)))

    def add_ended_tasks(self) -> None:
        """Store what erasure and retention would change, or would find to be needed."""
        harness = self.harness
        now = harness.now()
        ended = {"state": "done", "done_at": now, "review_at": now, "result": "1", "members": [["theirs", "member"]]}
        for name in ("task", "outbox.signal", "outbox.accumulate"):
            harness.other.effects.enqueue([replace(_TASK, task_id=name, bot_id=name)])
            harness.change("trigger_effects", f"other|#task|{name}", **ended)
        harness.store.part(MongoResults).put("celery-task-meta-task", "progress", None, "other|claim")
        harness.put_raw("activity", {"_id": "minute", "minute": now, "failures": [[now, _FAILED]]})

    def add_signals(self) -> None:
        """Store an entity, a cancelled call with an unread signal, a signal that was left, and a receipt."""
        effects = self.harness.other.effects
        effects.enqueue([replace(_TASK, task_id=delivery_prefix("t", "left"))])
        entity = {"tenant_id": "other", "bot_id": "task", "message": "{}", "due": timedelta(days=1), "signal": _SIGNAL}
        for task_id, key in (("entity", "e"), ("ended", "f")):
            call = NewTask(task_id=task_id, unique=Unique(key=key, until_finished=True), **entity)
            _in_transaction(self.harness.other, partial(effects.enqueue, [call]))
        ended = {"state": "done", "outcome": "revoked", "done_at": self.harness.now(), "waiting_lines": list(_LINES)}
        self.harness.change("trigger_effects", "other|#task|ended", **ended)
        self.harness.store.part(MongoResults).put(signal_receipt_key("other|#task|t", "read"), "go", None)


def _in_transaction(store: Tenant, call: Callable[[Any], object]) -> object:
    with store.transactions.begin() as transaction:
        answer = call(transaction)
        transaction.commit()
    return answer


def _begin_async(store: Tenant, client: object) -> None:
    async def begin() -> None:
        async with store.transactions.begin_async(client, Checks()):
            pass

    asyncio.run(begin())


def _adopt(store: Tenant, session: object) -> None:
    with store.transactions.adopt(session):
        pass


def _raises(error: type[Exception], call: Callable[[], object]) -> bool:
    with pytest.raises(error):
        call()
    return True


def _others_event(victim: Victim) -> Any:
    return event(3, "new", tenant="other", now=victim.harness.now())


def _commit_others(acme: Tenant, victim: Victim) -> bool:
    acme.part(MongoDrainProgress).load()
    theirs = victim.harness.other.part(MongoDrainProgress).load()
    return acme.part(MongoDrainProgress).commit(theirs, seq=9, marks=(), poison=theirs.poison, entry=None)


Attack = tuple["Callable[[Tenant, Victim], object]", object]

_TASK = NewTask(tenant_id="other", task_id="t", bot_id="task", message="{}", due=timedelta(days=1), named=Named())
_OTHERS_CALL = [(StoredEffect({"_id": "other|#task|t", "named_position": 1}), CallKeys(OrderingKey("held")))]
_OTHERS_WAIT = StoredEffect({"_id": "other|#task|t", "steps": {"0": {"name": "nap", "kind": "sleep"}}})
_STAGED_EVENT = replace(_TASK, task_id="staged-event", key=EVENTS_KEY)
_STAGED_CALL = replace(_TASK, task_id="staged-call", unique=Unique(key="k", is_staged=True))
_UNDO = StoredEffect({"_id": "other|#task|undo", "tenant_id": "other", **Place("task", "task").fields()})
_STEP = StoredStep(name="step", kind=StepKind.RUN, at=EPOCH, value="1")
_HELD = "other|e2|sub"
_FAILED = "other|e3|sub"
_DEAD = "other|#event|other|e9"
_LINES = ("held", "free")
_SIGNAL = Signal("id", "go", "1", call="[]")
_ENDED = CallEndedError("the task has ended")


def _waiting_in(line):
    return WaitingSignal(f"other|#task|{line}", _SIGNAL, counted_bytes=1)


def _others_ended(victim):
    return victim.effects(event_id="ended")[0]


def _others_recipient(victim):
    return victim.harness.other.effects.recipient("entity")


def _refuses_ended(method, victim, *more):
    ((task, workflow),) = victim.harness.other.effects.ended_inboxes(["other|#task|ended"])
    return _raises(InvariantError, lambda: method(task, workflow, *more))


def _take_others_key(acme: Tenant, victim: Victim) -> object:
    (effect, *_) = victim.claim.effects
    return _in_transaction(acme, lambda opened: acme.effects.take_key(opened, effect, victim.claim.claim_id, "k"))


def _dead_after(dead: Callable[..., Sequence[Any]]) -> Sequence[Any]:
    return dead(DeadFilter(), after=LetterPosition(parked_at=EPOCH, key="other|"))


ATTACKS: dict[str, Attack] = {
    # What a handle of `acme` may answer when it is asked for what is `other`'s.
    "log.allocate": (lambda acme, _: acme.part(MongoEventLog).allocate(1).first_seq, 1),
    "log.insert": (
        lambda acme, v: _raises(InvariantError, lambda: acme.part(MongoEventLog).insert([_others_event(v)])),
        True,
    ),
    "log.fill": (lambda acme, _: acme.part(MongoEventLog).fill([1, 2, 3]), 3),
    "log.find": (lambda acme, _: dict(acme.part(MongoEventLog).find(["e1", "e2"])), {}),
    "log.get": (lambda acme, _: dict(acme.part(MongoEventLog).get(["e1", "e2"])), {}),
    "log.read_after": (lambda acme, _: list(acme.part(MongoEventLog).read_after(0, 10)), []),
    "log.read_before": (lambda acme, _: list(acme.part(MongoEventLog).read_before(9, 10)), []),
    "log.of_card": (lambda acme, _: list(acme.part(MongoEventLog).of_card("c1")), []),
    "log.read_range": (
        lambda acme, _: list(
            acme.part(MongoEventLog).read_range(EventRange(EPOCH, EPOCH.replace(year=9999)), 0, 9, 10)
        ),
        [],
    ),
    "log.mark_backfilled": (lambda acme, _: acme.part(MongoEventLog).mark_backfilled("s", [1, 2]), None),
    "log.mark_dropped": (lambda acme, _: acme.part(MongoEventLog).mark_dropped("s", [1, 2]), None),
    "log.head": (lambda acme, _: acme.part(MongoEventLog).head().last_seq, 0),
    "log.horizon": (lambda acme, _: acme.part(MongoEventLog).horizon(0), Horizon(0)),
    "log.clear_undrained": (lambda acme, _: acme.part(MongoEventLog).clear_undrained(2), True),
    "log.flag_undrained": (lambda acme, _: acme.part(MongoEventLog).flag_undrained(), False),
    "log.allocate_unless_staged": (lambda acme, _: acme.part(MongoEventLog).allocate_unless_staged(1).first_seq, 1),
    "staged.add": (
        lambda acme, _: _raises(InvariantError, lambda: acme.part(MongoStagedEvents).add([_STAGED_EVENT])),
        True,
    ),
    "staged.exist": (lambda acme, _: acme.part(MongoStagedEvents).exist(), False),
    "staged.waiting": (lambda acme, _: acme.part(MongoStagedEvents).waiting(10), ([], [])),
    "staged.allocate": (
        lambda acme, _: _raises(InvariantError, lambda: acme.part(MongoStagedEvents).allocate({"other": 1})),
        True,
    ),
    "staged.insert": (
        lambda acme, v: _raises(InvariantError, lambda: acme.part(MongoStagedEvents).insert([_others_event(v)])),
        True,
    ),
    "staged.end": (lambda acme, _: acme.part(MongoStagedEvents).end(["other|#task|staged-event"]), None),
    "staged.set_aside": (lambda acme, _: acme.part(MongoStagedEvents).set_aside("other|#task|staged-event"), None),
    "effects.merge_staged": (
        lambda acme, _: _in_transaction(acme, lambda t: acme.effects.merge_staged([StagedKey("other", "k")], t).due),
        [],
    ),
    "progress.load": (lambda acme, _: acme.part(MongoDrainProgress).load().seq, 0),
    "progress.commit": (_commit_others, False),
    "progress.journal": (lambda acme, _: list(acme.part(MongoDrainProgress).journal(0, 9, 9)), []),
    "progress.entries": (lambda acme, _: dict(acme.part(MongoDrainProgress).entries(["j", "other|j"])), {}),
    "effects.check": (
        lambda acme, _: _raises(InvariantError, lambda: acme.effects.check(new_effect(tenant="other"))),
        True,
    ),
    "effects.materialize": (
        lambda acme, v: _raises(
            InvariantError, lambda: acme.effects.materialize([new_effect(9, tenant="other")], v.harness.now())
        ),
        True,
    ),
    "effects.claim_due": (lambda acme, _: claim(acme, 10, LEASE).effects, ()),
    "effects.renew": (lambda acme, v: acme.effects.renew(v.claim, [_HELD], LEASE), 0),
    "effects.renew_claims": (
        lambda acme, v: acme.effects.renew_claims([Held(_HELD, v.claim.claim_id)], LEASE).renewed,
        frozenset(),
    ),
    "effects.release": (lambda acme, v: acme.effects.release(v.claim, [_HELD]), 0),
    "effects.reclaim": (lambda acme, _: acme.effects.reclaim(), 0),
    "effects.mark_shutdown": (lambda acme, v: acme.effects.mark_shutdown(v.claim.worker), None),
    "effects.settle_claims": (
        lambda acme, v: acme.effects.settle_claims([(v.claim, {_HELD: by_edge(lifecycle.DROP)})]),
        Settled(frozenset(), frozenset({_HELD})),
    ),
    "effects.finished_runs": (lambda acme, _: acme.effects.finished_runs(["other|e1|sub"]), frozenset()),
    "effects.settle_in": (
        lambda acme, v: _raises(
            ClaimLostError,
            lambda: _in_transaction(acme, lambda t: acme.effects.settle_in(t, [(v.claim, {_HELD: done()})])),
        ),
        True,
    ),
    "effects.enqueue": (lambda acme, _: _raises(InvariantError, lambda: acme.effects.enqueue([_TASK])), True),
    "effects.settle_with_calls": (
        lambda acme, v: _in_transaction(
            acme, lambda t: acme.effects.settle_with_calls(t, [(v.claim, {_HELD: done()})], [], [], {})
        ),
        None,
    ),
    "effects.write_chords": (
        lambda acme, v: _raises(
            InvariantError,
            lambda: acme.effects.write_chords(
                [check_call(v.harness.entropy, "other", StoredQueue(), ChordEnded("theirs", True, timedelta(0)))], None
            ),
        ),
        True,
    ),
    "effects.revocations_of": (
        lambda acme, _: acme.effects.revocations_of(
            [NewTask(tenant_id="acme", task_id="t", bot_id="t", message="{}", follows=True)]
        ),
        {},
    ),
    "effects.suspended_tasks": (lambda acme, _: acme.effects.suspended_tasks(["other|#task|t"]), {}),
    "effects.chord_checks": (lambda acme, _: acme.effects.chord_checks([("other", "theirs")]), {}),
    "effects.end_checks": (lambda acme, _: acme.effects.end_checks(["other|#task|t"]), None),
    "effects.chord": (lambda acme, _: acme.effects.chord("theirs"), None),
    "effects.record_step": (
        lambda acme, v: _raises(ClaimLostError, lambda: acme.effects.record_step(v.claim, 0, _STEP)),
        True,
    ),
    "effects.arrivals": (lambda acme, v: acme.effects.arrivals(v.claim, Workflow(received=-1)), {}),
    "effects.list_chunks": (
        lambda acme, v: _raises(ClaimLostError, lambda: acme.effects.list_chunks(v.claim, ["acme|page-1"])),
        True,
    ),
    "effects.record_page": (
        lambda acme, v: _raises(ClaimLostError, lambda: acme.effects.record_page(v.claim, {1: _STEP}, ())),
        True,
    ),
    "effects.record_progress": (
        lambda acme, v: _raises(ClaimLostError, lambda: acme.effects.record_progress(v.claim, "1")),
        True,
    ),
    "effects.record_sent": (
        lambda acme, v: _raises(ClaimLostError, lambda: acme.effects.record_sent(v.claim, {0: SentRecord(0, "a")})),
        True,
    ),
    "effects.record_version": (
        lambda acme, v: _raises(ClaimLostError, lambda: acme.effects.record_version(v.claim, 2)),
        True,
    ),
    "effects.record_undos": (
        lambda acme, v: _raises(
            ClaimLostError, lambda: acme.effects.record_undos(v.claim, {0: Undo("step")}, has_undo=True)
        ),
        True,
    ),
    "effects.mark_undone": (
        lambda acme, _: _in_transaction(acme, lambda t: acme.effects.mark_undone(t, "other|#task|task", "undo")),
        None,
    ),
    "effects.recipient": (
        lambda acme, _: [acme.effects.recipient("t"), _in_transaction(acme, lambda t: acme.effects.recipient("t", t))],
        [None, None],
    ),
    "effects.deliver": (
        lambda acme, v: acme.effects.deliver(v.harness.other.effects.recipient("t"), [Signal("id", "go", "1")]),
        False,
    ),
    "effects.deliver_new": (
        lambda acme, v: acme.effects.deliver_new(v.harness.other.effects.recipient("t"), Signal("id", "go", "1")),
        False,
    ),
    "effects.are_lines_empty": (
        lambda acme, v: acme.effects.are_lines_empty("t", v.harness.other.effects.recipient("t").unique_key),
        True,
    ),
    "effects.entity": (lambda acme, _: [acme.effects.entity(key) for key in "ef"], [Entity()] * 2),
    "effects.await_majority": (
        lambda acme, v: _raises(ContentionError, lambda: acme.effects.await_majority(_others_recipient(v))),
        True,
    ),
    "effects.signal_receipts": (lambda acme, _: acme.effects.signal_receipts("t", ["read"]), {}),
    "effects.note_waiting_line": (lambda acme, _: acme.effects.note_waiting_line("t", "held"), None),
    "effects.waiting_signals": (
        lambda acme, _: [acme.effects.waiting_signals(line, 10) for line in _LINES],
        [([], False)] * 2,
    ),
    "effects.finish_signals": (
        lambda acme, _: [
            acme.effects.finish_signals(line, [_waiting_in(line)], error) for line in _LINES for error in (None, _ENDED)
        ],
        [None] * 4,
    ),
    "effects.wake_holders": (lambda acme, _: acme.effects.wake_holders(_LINES), None),
    "effects.line_start": (lambda acme, _: [acme.effects.line_start(line, "acme") for line in _LINES], [0] * 2),
    "effects.waiting_amount": (
        lambda acme, _: [acme.effects.waiting_amount("free", is_doubted=doubts) for doubts in (False, True)],
        [(0, 0)] * 2,
    ),
    "effects.count_waiting": (lambda acme, _: list(map(acme.effects.count_waiting, _LINES)), [(0, 0)] * 2),
    "effects.left_signal": (lambda acme, _: acme.effects.left_signal("t", "left"), ""),
    "effects.close_for_outcome": (lambda acme, v: acme.effects.close_for_outcome(v.claim, ()), []),
    "effects.calls_for_unread": (lambda acme, v: _refuses_ended(acme.effects.calls_for_unread, v, ()), True),
    "effects.remove_signals": (
        lambda acme, v: acme.effects.remove_signals(_others_ended(v), [0]),
        None,
    ),
    "effects.release_lines": (lambda acme, v: _refuses_ended(acme.effects.release_lines, v), True),
    "effects.close_inbox": (lambda acme, v: acme.effects.close_inbox(v.claim, 0, _STEP, 0, PathChange()), False),
    "effects.keep_inbox_open": (lambda acme, _: acme.effects.keep_inbox_open("t"), False),
    "effects.give_back_signals": (
        lambda acme, _: acme.effects.give_back_signals(None, "t", {0: Signal("id", "go", "1")}),
        None,
    ),
    "effects.caller": (lambda acme, _: acme.effects.caller("t"), None),
    "effects.end_call": (lambda acme, v: acme.effects.end_call(v.harness.other.effects.caller("t"), 0, _STEP), False),
    "effects.ended_inboxes": (lambda acme, v: acme.effects.ended_inboxes([_others_ended(v).effect_id]), []),
    "effects.revocation_times": (lambda acme, _: acme.effects.revocation_times(["other|#task|t"]), {}),
    "effects.revoked_early": (lambda acme, _: acme.effects.revoked_early(["other|#task|t"]), set()),
    "effects.is_uncommitted": (lambda acme, _: acme.effects.is_uncommitted(["t"]), False),
    "effects.estimated_now": (lambda acme, _: bool(acme.effects.estimated_now()), True),
    "effects.relatives": (lambda acme, _: acme.effects.relatives(["t"]), []),
    "effects.rerun": (
        lambda acme, _: _in_transaction(acme, lambda t: acme.effects.rerun(t, [_HELD], [_HELD], TransitionValues())),
        None,
    ),
    "effects.chunks": (lambda acme, _: acme.effects.chunks(["globex|a"]), {}),
    "effects.store_chunks": (lambda acme, _: acme.effects.store_chunks([]), None),
    "effects.close_replaced": (lambda acme, _: acme.effects.close_replaced(["t"]), None),
    "effects.end_replaced": (lambda acme, _: acme.effects.end_replaced(["t"]), []),
    "effects.chord_head": (lambda acme, _: acme.effects.chord_head("theirs"), None),
    "effects.merge_at_once": (lambda acme, _: acme.effects.merge_at_once(replace(_TASK, unique=Unique(key="k"))), None),
    "effects.unique_task": (lambda acme, _: acme.effects.unique_task("k"), None),
    "effects.newer_call": (lambda acme, _: acme.effects.newer_call("t", "k"), None),
    "effects.without_keys": (lambda acme, _: acme.effects.without_keys(["task", "bot"], (), ()), []),
    "effects.give_keys": (lambda acme, _: acme.effects.give_keys(_OTHERS_CALL, ()), None),
    "effects.older_calls": (lambda acme, _: acme.effects.older_calls("held", 2**61, ["task", "bot"]), (False, False)),
    "effects.put_back": (lambda acme, v: acme.effects.put_back(v.claim, "other|#task|t", frees_key=True), False),
    "effects.place_relayed": (lambda acme, _: acme.effects.place_relayed("held", "other|#task|t", EPOCH), None),
    "effects.overtaking_call": (lambda acme, _: acme.effects.overtaking_call("other|#task|t", "k"), None),
    "effects.take_key": (lambda acme, v: _raises(ClaimLostError, lambda: _take_others_key(acme, v)), True),
    "effects.cancel_matches": (
        lambda acme, v: _in_transaction(
            acme,
            lambda t: acme.part(MongoAdministeredEffects).cancel_matches(
                t, [one.effect_id for one in v.effects()], said()
            ),
        ),
        frozenset(),
    ),
    "effects.cancel_replaced": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).cancel_replaced(t, ["other|#task|t"], said())
        ),
        frozenset(),
    ),
    "effects.revoke": (lambda acme, _: acme.effects.revoke([_TASK.task_id]), []),
    "effects.cancel_many": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).cancel_many(t, ["other|#task|t"], said())
        ),
        frozenset(),
    ),
    "effects.run_many_now": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).run_many_now(t, ["other|#task|t"], said())
        ),
        frozenset(),
    ),
    "audit.note": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAuditLog).note("effect:signalled", "other|#task|t", said(), t)
        ),
        None,
    ),
    "effects.end_wait": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).end_wait(t, _OTHERS_WAIT, "0", said())
        ),
        False,
    ),
    "effects.cancel_claimed": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).cancel_claimed(t, ["other|#task|t"], said())
        ),
        frozenset(),
    ),
    "effects.terminate": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).terminate(t, "other|#task|t", said())
        ),
        False,
    ),
    "effects.next_in_queue": (lambda acme, _: acme.effects.next_in_queue("", 10), []),
    "effects.unblock": (lambda acme, _: acme.effects.unblock().queues, frozenset()),
    "effects.key_holder": (lambda acme, _: acme.effects.key_holder("held"), None),
    "effects.limiter": (lambda acme, _: acme.part(MongoAdministeredEffects).limiter("bot"), None),
    "effects.wake_lines": (lambda acme, _: acme.effects.wake_lines(["acme|bot"]), None),
    "effects.hold_limiter": (lambda acme, _: acme.effects.hold_limiter("acme|bot", timedelta(hours=1), "a task"), None),
    "effects.remaining_hold": (lambda acme, _: acme.effects.remaining_hold("acme|bot"), timedelta(0)),
    "effects.has_earlier": (lambda acme, _: acme.effects.has_earlier("held", "sub", 2**60), False),
    "effects.next_due": (lambda acme, _: acme.part(MongoAdministeredEffects).next_due(), None),
    "effects.get": (
        lambda acme, _: _raises(EffectNotFoundError, lambda: acme.part(MongoAdministeredEffects).get(_HELD)),
        True,
    ),
    "effects.list": (
        lambda acme, _: [
            *acme.part(MongoAdministeredEffects).list(),
            *acme.part(MongoAdministeredEffects).list(after="other|"),
        ],
        [],
    ),
    "effects.page": (
        lambda acme, _: [
            row
            for state in State
            for after in ("", f"{state.value}@0.0", f"{state.value}@9999999999999.0")
            for sub_id in (None, "sub")
            for row in acme.part(MongoAdministeredEffects).page(state, sub_id=sub_id, after=after).rows
        ],
        [],
    ),
    "effects.rows": (lambda acme, _: dict(acme.part(MongoAdministeredEffects).rows([_HELD, "other|e1|sub"])), {}),
    "effects.stored": (lambda acme, _: dict(acme.effects.stored([_HELD, "other|e1|sub"])), {}),
    "effects.runs": (lambda acme, _: dict(acme.part(MongoAdministeredEffects).runs(["other|e1|sub"])), {}),
    "effects.resume": (lambda acme, _: acme.effects.resume("sub", 10), 0),
    "audit.subjects": (
        lambda acme, _: acme.part(MongoAuditLog).subjects(["lifecycle-observation:consumer-replayed"], ["c"]),
        frozenset(),
    ),
    "progress.look": (lambda acme, _: acme.part(MongoDrainProgress).look(), None),
    "effects.launches_of": (
        lambda acme, _: list(acme.part(MongoAdministeredEffects).launches_of(["e1", "other|e1"], "sub")),
        [],
    ),
    "effects.runs_of": (lambda acme, _: dict(acme.part(MongoAdministeredEffects).runs_of(["e1", "other|e1"])), {}),
    "effects.pause_due": (lambda acme, _: acme.effects.pause_due({"sub"}, 10), 0),
    "effects.history_of": (
        lambda acme, _: list(
            acme.part(MongoAdministeredEffects).history_of(["e1", "e2", "other|e1"], ["other|e1", "e1"])
        ),
        [],
    ),
    "effects.made": (
        lambda acme, _: list(acme.part(MongoAdministeredEffects).made(["e1", "e2", "other|e1"], ["other|e1", "e1"])),
        [],
    ),
    "effects.walk": (
        lambda acme, _: [
            *acme.part(MongoAdministeredEffects).walk("", 10),
            *acme.part(MongoAdministeredEffects).walk("other|", 10),
        ],
        [],
    ),
    "effects.restore": (
        lambda acme, v: _raises(
            InvariantError,
            lambda: _in_transaction(
                acme,
                lambda t: acme.part(MongoAdministeredEffects).restore(
                    t, [new_effect(9, tenant="other")], v.harness.now(), SAID
                ),
            ),
        ),
        True,
    ),
    "effects.dead": (
        lambda acme, _: [
            *acme.part(MongoAdministeredEffects).dead(DeadFilter()),
            *_dead_after(acme.part(MongoAdministeredEffects).dead),
        ],
        [],
    ),
    "effects.dead_counts": (lambda acme, _: dict(acme.part(MongoAdministeredEffects).dead_counts(DeadFilter())), {}),
    "effects.replay": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).replay(t, [_FAILED, _DEAD, _HELD], SAID)
        ),
        frozenset(),
    ),
    "effects.discard": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).discard(t, [_FAILED, _DEAD, _HELD], SAID)
        ),
        frozenset(),
    ),
    "effects.rematched": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.part(MongoAdministeredEffects).rematched(t, _DEAD, SAID, 1)
        ),
        False,
    ),
    "effects.counts": (lambda acme, _: dict(acme.part(MongoAdministeredEffects).counts()), {}),
    "subscriptions.add": (
        lambda acme, _: _raises(
            InvariantError, lambda: acme.part(MongoSubscriptions).add(subscription("new", tenant="other"))
        ),
        True,
    ),
    "subscriptions.enabled": (lambda acme, _: list(acme.part(MongoSubscriptions).enabled()), []),
    "subscriptions.all": (lambda acme, _: list(acme.part(MongoSubscriptions).all()), []),
    "subscriptions.get": (lambda acme, _: dict(acme.part(MongoSubscriptions).get(["sub", "other|sub"])), {}),
    "subscriptions.update": (
        lambda acme, _: _raises(
            SubscriptionNotFoundError, lambda: acme.part(MongoSubscriptions).update("sub", lambda rule: rule)
        ),
        True,
    ),
    "subscriptions.set_enabled": (
        lambda acme, _: _raises(
            SubscriptionNotFoundError, lambda: acme.part(MongoSubscriptions).set_enabled("sub", enabled=False)
        ),
        True,
    ),
    "subscriptions.remember": (lambda acme, _: acme.part(MongoSubscriptions).remember([]), ""),
    "subscriptions.remembered": (lambda acme, v: acme.part(MongoSubscriptions).remembered(v.rules), None),
    "subscriptions.versions": (lambda acme, _: list(acme.part(MongoSubscriptions).versions("sub")), []),
    "pauses.of_tenant": (lambda acme, _: acme.pauses(), frozenset()),
    "subscriptions.pauses_and_hold": (
        lambda acme, _: acme.part(MongoSubscriptions).pauses_and_hold("#endpoint:0"),
        (frozenset(), timedelta(0)),
    ),
    "subscriptions.pause": (
        lambda acme, _: _raises(
            InvariantError,
            lambda: acme.part(MongoSubscriptions).pause(
                Scope(PauseKind.SUBSCRIPTION, "other", "sub"), operator_request("ann", "test", "op")
            ),
        ),
        True,
    ),
    "subscriptions.due_deliveries": (
        lambda acme, _: acme.part(MongoSubscriptions).due_deliveries(Backlog("", 0), ["bot"]),
        {},
    ),
    "subscriptions.advance_deliveries": (
        lambda acme, _: acme.part(MongoSubscriptions).advance_deliveries(
            ["other|e1|sub"], datetime(2020, 1, 1, tzinfo=UTC)
        ),
        None,
    ),
    "subscriptions.release_deliveries": (lambda acme, _: acme.part(MongoSubscriptions).release_deliveries("sub"), None),
    "subscriptions.free_ordering_keys": (lambda acme, _: acme.part(MongoSubscriptions).free_ordering_keys("sub"), None),
    "subscriptions.remove": (lambda acme, _: acme.part(MongoSubscriptions).remove("sub"), False),
    "cards.standing": (lambda acme, _: acme.part(MongoCards).standing(["c1"]), frozenset()),
    "cards.get": (lambda acme, _: _raises(CardNotFoundError, lambda: acme.part(MongoCards).get("c1")), True),
    "cards.linked": (lambda acme, _: acme.part(MongoCards).linked("l"), None),
    "cards.in_column": (
        lambda acme, _: _in_transaction(acme, lambda t: list(acme.part(MongoCards).in_column("b", "todo", t, 10))),
        [],
    ),
    "cards.listed": (lambda acme, _: list(acme.part(MongoCards).listed("b")), []),
    "boards.get": (lambda acme, _: _raises(BoardNotFoundError, lambda: acme.part(MongoBoards).get("b")), True),
    "boards.all": (lambda acme, _: list(acme.part(MongoBoards).all()), []),
    "boards.bindings": (lambda acme, _: dict(acme.part(MongoBoards).bindings(["b"])), {}),
    "boards.put": (
        lambda acme, v: _raises(
            InvariantError, lambda: _in_transaction(acme, lambda t: acme.part(MongoBoards).put(v.board, t))
        ),
        True,
    ),
    "effects.ordered_launches": (
        lambda acme, _: _in_transaction(acme, lambda t: acme.effects.ordered_launches(t, ["#task"], ["free"], 10)),
        [],
    ),
    "effects.leave_key": (
        lambda acme, v: _raises(
            ClaimLostError, lambda: _in_transaction(acme, lambda t: acme.effects.leave_key(t, v.claim, _HELD, "free"))
        ),
        True,
    ),
    "effects.lock_counters": (
        lambda acme, _: _in_transaction(
            acme, lambda t: acme.effects.lock_counters(t, [replace(_TASK, key=OrderingKey("held"))])
        ),
        None,
    ),
    "effects.join_claim": (
        lambda acme, v: _in_transaction(acme, lambda t: acme.effects.join_claim(t, v.claim, [_HELD])),
        None,
    ),
    "effects.mark_consumed": (
        lambda acme, v: _raises(
            ClaimLostError, lambda: _in_transaction(acme, lambda t: acme.effects.mark_consumed(t, v.claim, _HELD))
        ),
        True,
    ),
    "cards.put": (
        lambda acme, v: _raises(
            InvariantError, lambda: _in_transaction(acme, lambda t: acme.part(MongoCards).put(v.card, t))
        ),
        True,
    ),
    "cards.deletions": (lambda acme, _: dict(acme.part(MongoCards).deletions(["gone"])), {}),
    "cards.live": (lambda acme, _: list(acme.part(MongoCards).live()), []),
    "stream.append": (lambda acme, _: tell(acme, deletion(1))[0].sequence, 1),
    "stream.head": (lambda acme, _: as_observed(acme).stream.head(), 0),
    "stream.read_after": (lambda acme, _: as_observed(acme).stream.read_after(0, 10), StreamPage(0, ())),
    "stream.floor": (lambda acme, _: as_observed(acme).stream.floor(), 1),
    "stream.prune": (lambda acme, _: as_observed(acme).stream.prune(9, timedelta(seconds=-9), 9), 0),
    "stream.audit": (
        lambda acme, v: _raises(
            InvariantError,
            lambda: _in_transaction(acme, lambda t: acme.part(MongoLifecycleStream).audit(v.event, "", "", t)),
        ),
        True,
    ),
    "audit.rows": (lambda acme, _: list(acme.part(MongoAuditLog).rows()), []),
    "consumers.register": (lambda acme, _: register(acme, "theirs").cursor, None),
    "consumers.look": (
        lambda acme, _: replace(as_observed(acme).consumers.look("theirs"), now=EPOCH),
        ConsumerSnapshot(consumer=None, head=0, now=EPOCH),
    ),
    "consumers.all": (lambda acme, _: list(as_observed(acme).consumers.all()), []),
    "consumers.lease": (lambda acme, _: as_observed(acme).consumers.lease("theirs", "worker-1", LEASE), None),
    "consumers.renew": (lambda acme, v: as_observed(acme).consumers.renew(v.lease, LEASE), False),
    "consumers.acknowledge": (
        lambda acme, v: as_observed(acme).consumers.acknowledge(v.lease, read=2, sequence=3),
        False,
    ),
    "consumers.acknowledge_in": (
        lambda acme, v: _raises(
            LeaseLostError,
            lambda: _in_transaction(
                acme, lambda t: as_observed(acme).consumers.acknowledge_in(t, v.lease, read=2, sequence=3)
            ),
        ),
        True,
    ),
    "consumers.fail": (
        lambda acme, v: as_observed(acme).consumers.fail(
            v.lease, event_id="e", attempts=1, delay=HOLD, failure_class="KeyError"
        ),
        False,
    ),
    "consumers.dead_letter": (
        lambda acme, v: as_observed(acme).consumers.dead_letter(
            v.lease, v.parked, read=2, attempts=10, failure_class="KeyError"
        ),
        False,
    ),
    "consumers.reconciled": (lambda acme, v: as_observed(acme).consumers.reconciled(v.lease, head=9, why=""), False),
    "consumers.begin": (lambda acme, v: as_observed(acme).consumers.begin(v.lease), False),
    "consumers.stop": (lambda acme, v: as_observed(acme).consumers.stop(v.lease, "why"), False),
    "consumers.release": (lambda acme, v: as_observed(acme).consumers.release(v.lease, idle=True, delay=HOLD), False),
    "consumers.wake": (lambda acme, _: list(as_observed(acme).consumers.wake(["theirs"])), []),
    "consumers.require_reconcile": (
        lambda acme, _: _raises(
            ConsumerNotFoundError, lambda: as_observed(acme).consumers.require_reconcile("theirs", "", "")
        ),
        True,
    ),
    "consumers.skip": (
        lambda acme, _: _raises(ConsumerNotFoundError, lambda: as_observed(acme).consumers.skip("theirs", "", "")),
        True,
    ),
    "consumers.retire": (
        lambda acme, _: _raises(ConsumerNotFoundError, lambda: as_observed(acme).consumers.retire("theirs", "", "")),
        True,
    ),
    "consumers.set_paused": (
        lambda acme, _: [
            *as_observed(acme).consumers.set_paused(None, SAID, paused=True),
            *as_observed(acme).consumers.set_paused(["theirs"], SAID, paused=True),
        ],
        [],
    ),
    "consumers.letters": (
        lambda acme, _: [
            *as_observed(acme).consumers.letters(),
            *as_observed(acme).consumers.letters(consumer_id="theirs"),
            *as_observed(acme).consumers.letters(after="other|"),
        ],
        [],
    ),
    "consumers.letter": (
        lambda acme, v: _raises(
            LetterNotFoundError, lambda: as_observed(acme).consumers.letter("theirs", v.parked.event_id)
        ),
        True,
    ),
    "consumers.dead": (
        lambda acme, _: [
            *as_observed(acme).consumers.dead(DeadFilter()),
            *_dead_after(as_observed(acme).consumers.dead),
        ],
        [],
    ),
    "consumers.dead_counts": (lambda acme, _: dict(as_observed(acme).consumers.dead_counts(DeadFilter())), {}),
    "consumers.ask_replay": (
        lambda acme, v: _raises(
            LetterNotFoundError, lambda: as_observed(acme).consumers.ask_replay("theirs", v.parked.event_id, "", "")
        ),
        True,
    ),
    "consumers.replayed": (
        lambda acme, v: as_observed(acme).consumers.replayed(v.lease, v.parked.event_id, why=""),
        False,
    ),
    "consumers.replayed_in": (
        lambda acme, v: _raises(
            LeaseLostError,
            lambda: _in_transaction(
                acme, lambda t: as_observed(acme).consumers.replayed_in(t, v.lease, v.parked.event_id, why="")
            ),
        ),
        True,
    ),
    "consumers.replay_failed": (
        lambda acme, v: as_observed(acme).consumers.replay_failed(v.lease, v.parked.event_id, failure_class="KeyError"),
        False,
    ),
    "consumers.resolve": (
        lambda acme, v: _raises(
            LetterNotFoundError, lambda: as_observed(acme).consumers.resolve("theirs", v.parked.event_id, "", "")
        ),
        True,
    ),
    "consumers.prune_letters": (lambda acme, _: as_observed(acme).consumers.prune_letters(timedelta(seconds=-9), 9), 0),
    "consumers.lags": (lambda acme, _: dict(as_observed(acme).consumers.lags()), {}),
    "consumers.oldest_unacknowledged": (lambda acme, _: dict(as_observed(acme).consumers.oldest_unacknowledged()), {}),
    "event_data.require_privilege": (lambda acme, _: acme.part(MongoEventData).require_privilege(), None),
    "event_data.erase_outcomes": (
        lambda acme, v: _in_transaction(
            acme, lambda t: acme.part(MongoEventData).erase_outcomes([one.event_id for one in v.effects()], t)
        ),
        None,
    ),
    "log.add_batch": (
        lambda acme, v: acme.part(MongoEventLog).add_batch([f"{v.harness.other.tenant_id}|e1"], "acme|#batch|claim"),
        None,
    ),
    "task_data.give_places": (
        lambda acme, v: acme.part(MongoTenantTasks).give_places({one.effect_id: Place("root") for one in v.effects()}),
        None,
    ),
    "tenant_data.effects": (lambda acme, _: list(acme.part(MongoTenantData).effects()), []),
    "event_data.erase_keys": (
        lambda acme, v: acme.part(MongoEventData).erase_keys([one.effect_id for one in v.effects()]),
        True,
    ),
    "event_data.erase_chunks": (lambda acme, v: acme.part(MongoEventData).erase_chunks(["e1"], v.effects()), True),
    "event_data.erase": (
        lambda acme, v: _in_transaction(
            acme, lambda t: acme.part(MongoEventData).erase([v.harness.other.part(MongoEventLog).get(["e1"])["e1"]], t)
        ),
        None,
    ),
    "task_data.move": (
        lambda acme, v: _in_transaction(acme, lambda t: acme.part(MongoTenantTasks).move(v.effects(), "q", t)),
        0,
    ),
    "task_data.needed": (lambda acme, v: acme.part(MongoTenantTasks).needed(v.effects(), list(State)), set()),
    "task_data.not_erasable": (lambda acme, v: acme.part(MongoTenantTasks).not_erasable(v.effects()), set()),
    "task_data.review_again": (
        lambda acme, v: acme.part(MongoTenantTasks).review_again(v.effects(state="done"), EPOCH),
        None,
    ),
    "task_data.keep_undone": (
        lambda acme, _: acme.part(MongoTenantTasks).keep_undone([_UNDO], datetime(9000, 1, 1, tzinfo=UTC)),
        None,
    ),
    "task_data.expire": (lambda acme, v: acme.part(MongoTenantTasks).expire(v.effects(state="done")), None),
    "task_data.erase": (
        lambda acme, v: _in_transaction(acme, lambda t: acme.part(MongoTenantTasks).erase(v.effects(), t)),
        [],
    ),
    "task_data.review_chords": (lambda acme, _: acme.part(MongoTenantTasks).review_chords(["theirs"], EPOCH), None),
    "task_data.erase_output": (lambda acme, v: acme.part(MongoTenantTasks).erase_output(v.effects()), None),
    "task_data.erase_signals": (lambda acme, v: acme.part(MongoTenantTasks).erase_signals(v.effects()), ([], {})),
    "task_data.erase_own_tasks": (lambda acme, _: acme.part(MongoTenantTasks).erase_own_tasks(), None),
    "task_data.forget_failures": (lambda acme, _: acme.part(MongoTenantTasks).forget_failures([_FAILED]), None),
    "tenant_data.unfinished": (lambda acme, _: acme.part(MongoTenantData).unfinished(), 0),
    "tenant_data.has_open_chord": (lambda acme, _: acme.part(MongoTenantData).has_open_chord(), False),
    "tenant_data.counts": (lambda acme, _: sum(acme.part(MongoTenantData).counts().values()), 0),
    "tenant_data.require_privilege": (lambda acme, _: acme.part(MongoTenantData).require_privilege(), None),
    "tenant_data.delete_sources": (lambda acme, _: list(acme.part(MongoTenantData).delete_sources()), []),
    "tenant_data.delete_records": (lambda acme, _: list(acme.part(MongoTenantData).delete_records()), []),
    "tenant_data.delete_mentions": (lambda acme, _: acme.part(MongoTenantData).delete_mentions(), None),
    "tenant_data.delete_counters": (
        lambda acme, _: _in_transaction(acme, acme.part(MongoTenantData).delete_counters),
        None,
    ),
    "transactions.begin": (
        lambda acme, _: _in_transaction(acme, lambda _: acme.part(MongoCards).standing(["c1"])),
        frozenset(),
    ),
    "transactions.relay_session": (lambda acme, _: bool(acme.transactions.relay_session()), True),
    "transactions.is_conflict": (lambda acme, _: acme.transactions.is_conflict(ValueError()), False),
    "transactions.begin_async": (
        lambda acme, _: _raises(InvalidInputError, lambda: _begin_async(acme, object())),
        True,
    ),
    "transactions.adopt": (lambda acme, _: _raises(InvalidInputError, lambda: _adopt(acme, object())), True),
}


def test_every_store_method_has_an_isolation_case() -> None:
    calls = {f"{port}.{method}" for port, protocol in PORTS.items() for method in port_methods(protocol)}
    assert set(ATTACKS) == {*calls, "pauses.of_tenant"}


@pytest.mark.long
@pytest.mark.promise("L21")
@pytest.mark.parametrize("call", sorted(ATTACKS))
def test_a_tenants_store_neither_returns_nor_changes_another_tenants_data(harness: Harness, call: str) -> None:
    victim = Victim(harness)
    victim.add_ended_tasks()
    victim.add_signals()
    harness.other.effects.enqueue([_TASK])
    harness.other.part(MongoStagedEvents).add([_STAGED_EVENT])
    _in_transaction(harness.other, lambda t: harness.other.effects.enqueue([_STAGED_CALL], t))
    before = victim.everything()
    attack, answer = ATTACKS[call]
    assert attack(harness.acme, victim) == answer
    assert victim.everything() == before


@pytest.mark.promise("L21")
def test_a_claim_of_one_tenants_effects_settles_no_run_of_another(harness: Harness) -> None:
    victim = Victim(harness)
    before = victim.everything()
    forged: Claim = replace(victim.claim, effects=tuple(replace(e, claims=99) for e in victim.claim.effects))
    late = done(run_record(harness.now(), result="forged"))
    assert settle_claim(harness.acme.effects, forged, {_HELD: late}).owned == frozenset()
    assert victim.everything() == before


@pytest.mark.promise("L21")
def test_an_effect_of_another_tenant_under_ones_own_key_is_neither_listed_nor_counted(harness: Harness) -> None:
    materialize(harness.acme, 1, now=harness.now())
    harness.put_raw("trigger_effects", {**harness.row("acme|e1|sub"), "_id": "acme|e2|sub", "tenant_id": "other"})
    assert [row["_id"] for row in harness.acme.part(MongoAdministeredEffects).list()] == ["acme|e1|sub"]
    assert harness.acme.part(MongoAdministeredEffects).counts() == {"pending": 1}
    assert len(claim(harness.acme, 10, LEASE).effects) == 1
    with pytest.raises(EffectNotFoundError):
        harness.acme.part(MongoAdministeredEffects).get("acme|e2|sub")


@pytest.mark.promise("L21")
@pytest.mark.parametrize("tenant", ["", "a|b", "#projection", "x" * 65, "ä", "a b", None, 7])
def test_an_invalid_tenant_id_gets_no_store(harness: Harness, tenant: Any) -> None:
    with pytest.raises(InvalidInputError):
        harness.store.tenant(tenant)


@pytest.mark.promise("L21")
def test_a_group_reads_only_its_own_tenants_events_and_subscriptions(harness):
    for tenant in ("a", "b", "unnamed"):
        store = harness.store.tenant(tenant)
        add_subscription(store, subscription("s", tenant=tenant))
        append(store, "first", "second")
    group = harness.store.group(["a", "b"])
    event_ids = {"a": ["first"], "b": ["second", "missing"], "unnamed": ["first"]}
    read = group.part(MongoGroup).launches(event_ids, {"a": ["s"], "b": ["missing"], "unnamed": ["s"]})
    events = {tenant: data.events for tenant, data in read.items()}
    found = {tenant: [(event.tenant_id, event.event_id) for event in own.values()] for tenant, own in events.items()}
    assert found == {"a": [("a", "first")], "b": [("b", "second")]}
    subscriptions = {tenant: data.subscriptions for tenant, data in read.items()}
    assert subscriptions == {"a": harness.store.tenant("a").part(MongoSubscriptions).get(["s"]), "b": {}}


@pytest.mark.promise("L21")
def test_retention_prunes_only_the_events_of_the_named_tenant(harness):
    victim = Victim(harness)
    append(harness.acme, "e1", "e2")
    harness.acme.part(MongoDrainProgress).load()
    harness.change("trigger_cursors", "acme", seq=2)
    before = victim.everything()
    harness.store.part(MongoRetention).prune_events("acme", timedelta(minutes=-1), 10)
    assert harness.raw("board_events", tenant_id="acme") == []
    assert victim.everything() == before


@pytest.mark.promise("L21")
def test_retention_reads_no_arguments_or_results_across_tenants(harness):
    Victim(harness).add_ended_tasks()
    rows = harness.store.part(MongoRetention).to_review(harness.now(), 10)
    assert {field for row in rows for field in row.document} - {"trace"} == {
        "_id",
        "tenant_id",
        "event_id",
        "bot_id",
        "done_at",
        "members",
    }
    assert {entry for row in rows for entry in row.document.get("trace", ())} <= {KEPT_AS}


def test_releasing_deliveries_moves_only_those_of_its_tenant_and_subscription(harness):
    materialize(harness.acme, 1, now=harness.now())
    queue = str(StoredQueue("hooks", key=endpoint_key("former")))
    harness.change("trigger_effects", "acme|e1|sub", queue=queue)
    harness.store.tenant("other").part(MongoSubscriptions).release_deliveries("sub")
    harness.acme.part(MongoSubscriptions).release_deliveries("another")
    assert harness.row("acme|e1|sub")["queue"] == queue
    harness.acme.part(MongoSubscriptions).release_deliveries("sub")
    assert harness.row("acme|e1|sub")["queue"] == "hooks"
