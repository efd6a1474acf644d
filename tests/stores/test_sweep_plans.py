"""What the sweep announces, and what it reads to find that."""

from datetime import timedelta

import pytest
from bson.datetime_ms import DatetimeMS

from outbox_core.operations.upkeep.ticks import dispatch_slices
from tests.stores.profiling import profiled

pytestmark = pytest.mark.promise("E16")
HOUR = timedelta(hours=1)
BACKLOG = 25


def insert(harness, tenants, queues, due_in=-HOUR, count=1, **fields):
    first = harness.now() + due_in
    times = [first + timedelta(milliseconds=number) for number in range(count)]
    places = [{"tenant_id": tenant, **({"queue": queue} if queue else {})} for tenant in tenants for queue in queues]
    rows = [{**place, "state": "pending", "not_before": time, **fields} for place in places for time in times]
    harness.database["trigger_effects"].insert_many(rows)


def sweep(harness):
    """Return the queues and tenants that a sweep announces."""
    named = []
    harness.hints.tasks = lambda tenant, queue, _: not named.append((queue, tenant))
    harness.database["ticks"].delete_many({})
    dispatch_slices(harness.store, harness.runtime())
    return named


def keys_read(harness):
    commands = []
    with profiled(harness.database, commands):
        sweep(harness)
    reads = [one for one in commands if one["ns"].endswith(".trigger_effects")]
    return sum(one.get("keysExamined", 0) + one.get("docsExamined", 0) for one in reads)


@pytest.mark.parametrize(("due_in", "count", "announced"), [(HOUR, 1, 1), (-HOUR, 1, 301), (-HOUR, BACKLOG, 301)])
def test_commands_do_not_grow_with_task_names(counting_harness, due_in, count, announced):
    harness = counting_harness
    insert(harness, ["acme"], ["reports"], count=count)
    sweep(harness)
    before = harness.sent()
    sweep(harness)
    for_one_name = harness.sent() - before
    insert(harness, ["acme"], [f"reports#limit:job{number}" for number in range(300)], due_in, count)
    before = harness.sent()
    assert len(sweep(harness)) == announced
    assert harness.sent() - before == for_one_name


@pytest.mark.parametrize("queue", ["", "reports"])
def test_keys_do_not_grow_with_a_backlog(mongo_harness, queue):
    keys = []
    for count in (200, 2_000):
        for state, due_in in (("pending", -HOUR), ("pending", HOUR), ("claimed", HOUR)):
            insert(mongo_harness, "ab", [queue], due_in, count, state=state)
        keys.append(keys_read(mongo_harness))
    assert keys[1] <= keys[0] < 200


def test_keys_do_not_grow_with_the_future_calls_of_other_tenants(mongo_harness):
    insert(mongo_harness, ["acme"], ["", "reports"])
    keys = []
    for count in (200, 2_000):
        insert(mongo_harness, [f"t{number}" for number in range(count)], ["", "reports", "later"], HOUR)
        keys.append(keys_read(mongo_harness))
    assert keys[1] <= keys[0] < 200


@pytest.mark.parametrize("count", [1, BACKLOG])
def test_a_tenant_is_announced_only_where_it_has_due_calls(mongo_harness, count):
    insert(mongo_harness, "b", [""], -2 * HOUR, count)
    insert(mongo_harness, "a", [""])
    insert(mongo_harness, "c", ["reports"], -2 * HOUR, count)
    insert(mongo_harness, "d", ["reports"])
    insert(mongo_harness, "e", ["", "reports"], -3 * HOUR, state="claimed")
    insert(mongo_harness, "abcdef", ["", "reports"], HOUR)
    assert sweep(mongo_harness) == [("", tenant) for tenant in "eba"] + [("reports", tenant) for tenant in "cde"]


@pytest.mark.promise("E45")
@pytest.mark.parametrize("time", [None, "soon", [], DatetimeMS(-(10**15)), DatetimeMS(10**15)])
def test_a_malformed_due_time_in_any_queue_is_announced_in_the_default_queue(mongo_harness, time):
    insert(mongo_harness, "a", [""], not_before=time)
    insert(mongo_harness, "b", ["reports"], not_before=time)
    assert sorted(sweep(mongo_harness)) == [("", "a"), ("", "b")]
