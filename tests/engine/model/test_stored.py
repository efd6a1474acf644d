"""`StoredEffect` reads any document, and the rest of the code reads effects through it."""

import ast
import inspect
from datetime import UTC, datetime, timedelta
from operator import contains
from pathlib import Path

import pytest
from bson import ObjectId

import outbox_core
from outbox_core.engine.model.effect import NewTask, Origin
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_entries import HistoryEntry, SignalEntry, StepEntry
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.store.effects_codec import task_document

NOW = datetime(2030, 1, 1, tzinfo=UTC)
DAMAGE = [None, "x", 7, True, float("nan"), b"x", NOW, [], [None, 7, [7]], {}, {"0": 7, "1": {"children": 7}}]
TYPES = {"str": str, "int": int, "bool": bool, "datetime | None": datetime | None, "str | None": str | None}


class EveryField(dict):
    """A document that has the same value in every field."""

    def __init__(self, value):
        self.value = value

    def __missing__(self, _key):
        return self.value

    def get(self, _key, _default=None):
        return self.value


def properties(reader):
    """Return the declared type of each property. A `stored_field` has that of the function that reads it."""
    getters = {name: one.fget for name, one in vars(reader).items() if isinstance(one, property)}
    reads = {name: inspect.getclosurevars(getter).nonlocals.get("read", getter) for name, getter in getters.items()}
    return {name: "bool" if read is contains else read.__annotations__["return"] for name, read in reads.items()}


@pytest.mark.parametrize("reader", [StoredEffect, HistoryEntry, StepEntry, SignalEntry])
@pytest.mark.parametrize("value", DAMAGE, ids=repr)
def test_a_damaged_field_is_read_with_its_declared_type(reader, value):
    stored = reader(EveryField(value))
    for name, declared in properties(reader).items():
        assert isinstance(getattr(stored, name), TYPES.get(declared, object)), name


def test_fields_that_were_not_read_are_empty():
    stored = StoredEffect({"_id": "acme|#task|t1"})
    filled = {name for name in properties(StoredEffect) if getattr(stored, name)}
    assert filled == {"stored_id", "effect_id", "call_key", "first_call", "named", "queue"}
    assert not any(stored.named)
    assert stored.queue == StoredQueue()
    assert (stored.call_key, stored.first_call) == ("|#task|", ("", 0))  # Both are composed of empty fields.


def test_the_id_is_required_and_keeps_its_type():
    key = ObjectId()
    assert StoredEffect({"_id": key}).stored_id is key
    assert StoredEffect({"_id": key}).effect_id == str(key)
    with pytest.raises(KeyError):
        _ = StoredEffect({}).effect_id


def test_a_task_has_its_own_id_and_that_of_its_event():
    call = NewTask(tenant_id="acme", task_id="t1", bot_id="shop.pay", message="{}", origin=Origin("paid", "e1", 3))
    task = StoredEffect(task_document(call, NOW, {}, 0))
    assert (task.task_id, task.name, task.origin_sub_id, task.origin_event_id) == ("t1", "shop.pay", "paid", "e1")
    launch = StoredEffect({"kind": "launch", "sub_id": "paid", "event_id": "e1"})
    assert (launch.origin_sub_id, launch.origin_event_id) == ("paid", "e1")


def test_steps_are_in_numeric_order_without_the_damaged_ones():
    steps = {"10": {"children": ["c", 7]}, "9": {"children": ["a"], "error": "{}"}, "3": 7, "2": {"children": ["b"]}}
    task = StoredEffect({"steps": steps, "replaced_by": ["d", None]})
    assert list(task.steps) == ["2", "9", "10"]
    assert task.dependent_tasks == ["b", "c", "d"]


def test_the_run_times_of_an_earlier_claim_are_ignored():
    assert StoredEffect({"claimed_at": NOW, "ran": [NOW, 1500]}).run_times == (NOW, timedelta(seconds=1.5))
    assert StoredEffect({"claimed_at": NOW + timedelta(seconds=1), "ran": [NOW, 1500]}).run_times is None


@pytest.mark.parametrize(
    ("state", "started_ids", "is_reserved"),
    [("claimed", {"b"}, True), ("claimed", {"a"}, False), ("claimed", None, False), ("pending", {"b"}, False)],
)
def test_only_a_claimed_effect_that_has_not_started_is_reserved(state, started_ids, is_reserved):
    document = {"_id": "a", "state": state}
    stored = StoredEffect(document).with_started(started_ids)
    assert stored.is_reserved is is_reserved
    assert stored.document is document


def reads_document(path):
    nodes = list(ast.walk(ast.parse(path.read_text())))
    methods = {node.func for node in nodes if isinstance(node, ast.Call)}
    return any(isinstance(node, ast.Attribute) and node.attr == "document" and node not in methods for node in nodes)


def test_outside_the_stores_the_document_is_used_only_to_output_all_fields():
    package = Path(outbox_core.__file__).parent
    paths = [path for path in package.rglob("*.py") if ".document" in path.read_text() and reads_document(path)]
    names = {path.relative_to(package).as_posix() for path in paths}
    users = {name for name in names if not {"store", "mongo", "schema", "memory"} & {*Path(name).parts}}
    readers = {"common/payload.py", "engine/model/stored.py", "engine/model/stored_entries.py"}
    outputs = {"cli/effects.py", "operations/dead_letters.py", "operations/listing.py", "operations/masking.py"}
    assert users - readers == outputs
