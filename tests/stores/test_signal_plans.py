"""What MongoDB examines for signals, beside long lines, other keys' blocked calls and an entity's earlier calls."""

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from outbox_core.engine.model.effect import NewTask, Unique
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.workflows.signal_lines import delivery_call, line_of_entity, line_of_task
from outbox_core.engine.workflows.steps import Signal
from outbox_core.engine.workflows.store.unread import leave_signals
from outbox_core.errors import CallEndedError
from outbox_core.tasks.store.results import MongoResults
from tests.harness.base import ACME
from tests.harness.examples import claim
from tests.stores.profiling import profiled

pytestmark = pytest.mark.promise("T13")

MANY = 400
FEW = 12
DAY = timedelta(days=1)
TASK = NewTask(tenant_id=ACME, task_id="task", bot_id="task", message="{}", due=DAY)
LINE = line_of_entity("busy")


def entity(key, **more):
    signal = Signal("first", "item", "1", call="[]")
    return replace(TASK, task_id=key, unique=Unique(key=key, until_finished=True), signal=signal, **more)


def store(harness, *calls):
    with harness.acme.transactions.begin() as transaction:
        harness.acme.effects.enqueue(calls, transaction)
        transaction.commit()


def deliveries(task_id, line, numbers, tenant_id=ACME):
    return [delivery_call(tenant_id, task_id, "lines", Signal(f"s{n}", "item", "1"), line) for n in numbers]


@pytest.fixture
def crowd(mongo_harness):
    harness, effects = mongo_harness, mongo_harness.acme.effects
    store(harness, entity("busy", due=timedelta(0)))
    held = claim(harness.acme, 1, DAY)
    store(harness, TASK, replace(TASK, task_id="idle"), entity("quiet"), entity("ended"))
    ended = {"state": "done", "outcome": "revoked", "done_at": harness.now(), "waiting_lines": [LINE]}
    harness.change("trigger_effects", "acme|#task|ended", **ended)
    row = harness.row("acme|#task|ended")
    earlier = [{**row, "_id": f"acme|#task|old{n}", "unique_key": ("busy", "ended")[n % 2]} for n in range(MANY)]
    failed = [{**row, "_id": f"acme|#task|failed{n}", "unique_key": f"k{n}", "state": "failed"} for n in range(MANY)]
    harness.database["trigger_effects"].insert_many([*earlier, *failed])
    effects.enqueue(deliveries("busy", LINE, range(2 * MANY)))
    effects.finish_signals(LINE, effects.waiting_signals(LINE, MANY)[0])
    effects.enqueue(deliveries("task", line_of_task("task"), range(MANY)))
    effects.enqueue([replace(TASK, task_id=f"keyed{n}", key=OrderingKey(f"key{n // 2}")) for n in range(MANY)])
    harness.other.effects.enqueue(deliveries("busy", LINE, range(MANY), "other"))
    while effects.unblock().more:
        pass
    page = effects.waiting_signals(LINE, 3)[0]
    return SimpleNamespace(effects=effects, held=held, page=page, results=harness.store.part(MongoResults))


def joins_and_wakes(crowd):
    crowd.effects.enqueue(deliveries("busy", LINE, ["new"]))
    crowd.effects.unblock()


CALLS = {
    "task with a line": lambda c: c.effects.recipient("task", signal_id="new"),
    "task without a line": lambda c: c.effects.recipient("idle"),
    "entity by id": lambda c: c.effects.recipient("busy"),
    "entity with a line": lambda c: c.effects.entity("busy", "new"),
    "entity without a line": lambda c: c.effects.entity("quiet"),
    "ended entity": lambda c: c.effects.entity("ended"),
    "new entity": lambda c: c.effects.entity("new"),
    "majority": lambda c: c.effects.await_majority(c.effects.recipient("idle")),
    "receipts": lambda c: c.effects.signal_receipts("busy", ["a", "b"]),
    "deliver": lambda c: c.effects.deliver(c.effects.recipient("idle"), [Signal("a", "item", "1")]),
    "deliver a new one": lambda c: c.effects.deliver_new(c.effects.recipient("idle"), Signal("b", "item", "1")),
    "empty lines": lambda c: [c.effects.are_lines_empty(*one) for one in (("idle", ""), ("busy", "busy"), ("", "new"))],
    "keep open": lambda c: c.effects.keep_inbox_open("busy"),
    "note a line": lambda c: c.effects.note_waiting_line("busy", LINE),
    "page": lambda c: c.effects.waiting_signals(LINE, 3),
    "awaited name": lambda c: c.effects.waiting_signals(LINE, 3, ["item"]),
    "empty line": lambda c: c.effects.waiting_signals(line_of_task("idle"), 3, ["go"]),
    "finish": lambda c: c.effects.finish_signals(LINE, c.page),
    "refuse": lambda c: c.effects.finish_signals(LINE, c.page, CallEndedError("ended")),
    "wake": lambda c: c.effects.wake_holders([LINE, line_of_task("task")]),
    "start": lambda c: c.effects.line_start(LINE, ACME),
    "tally": lambda c: c.effects.waiting_amount(LINE),
    "left signal": lambda c: c.effects.left_signal("busy", "s1"),
    "routes": lambda c: c.results.swap({"a": "", "b": ""}, "busy", DAY),
    "close": lambda c: c.effects.close_for_outcome(c.held, ()),
    "leave": lambda c: leave_signals(c.effects, ["acme|#task|ended"]),
    "join": joins_and_wakes,
}


def most_examined(harness, call):
    found = []
    with profiled(harness.database, found):
        call()
    assert found
    return max(max(one.get("keysExamined", 0), one.get("docsExamined", 0)) for one in found)


def test_no_command_reads_more_than_a_few_calls(mongo_harness, crowd):
    most = {name: most_examined(mongo_harness, lambda call=call: call(crowd)) for name, call in CALLS.items()}
    assert {name: count for name, count in most.items() if count > FEW} == {}


def test_a_count_and_a_search_for_a_missing_name_read_only_their_own_line(mongo_harness, crowd):
    assert most_examined(mongo_harness, lambda: crowd.effects.waiting_amount(LINE, is_doubted=True)) <= MANY + 1
    assert most_examined(mongo_harness, lambda: crowd.effects.waiting_amount(LINE, is_doubted=True)) <= 1
    assert most_examined(mongo_harness, lambda: crowd.effects.waiting_signals(LINE, 3, ["go"])) <= MANY + 1
