"""Until its undo has ended, a call counts as unfinished for its caller, its unique key, erasure and retention."""

from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta

import pytest

from outbox_core import InvalidInputError
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.operations.erasing.tenant import TenantErasure
from outbox_core.operations.health.store.deployment import MongoRestore
from outbox_core.operations.restore import declare_restore
from outbox_core.operations.tasks.data import Retention
from outbox_core.subscriptions.moving import is_untouched
from tests.workflows.releases import OPERATOR
from tests.workflows.undo.trips import Trips, raising, waiting

CARD = "card-4111"
REQUEST = operator_request("operator", "a test", "operation")


class SlowTrips(Trips):
    """The undo of "one" waits until `finish_undo` is called."""

    def __init__(self, flows, **options):
        super().__init__(flows, **options)
        self.slow = self.define("slow", self._slow, has_steps=True)

    def _slow(self, step, result):
        step.wait_for("finish")
        self.undone.append(("slow", result))

    def renting(self, then):
        return lambda step: (step.add_undo("rent", self.slow.s()), step.run("rent", str, "machine"), then(step))

    def begin(self, then=waiting):
        self.start(self.renting(then))

    def change_document(self, task_id, **fields):
        self.outbox.store.database["trigger_effects"].update_one({"event_id": task_id}, {"$set": fields})

    def finish_undo(self):
        self.settle()
        self.outbox.signal(self.documents("slow")[0]["event_id"], "finish")
        self.settle()

    def documents(self, name):
        return list(self.outbox.store.database["trigger_effects"].find({"bot_id": name}))

    def erase(self, *task_ids, **options):
        return self.outbox.find_tasks(*task_ids or ["one"]).change("erase", **OPERATOR, **options)

    def remove_undo(self):
        self.slow = self.flows.app.tasks.pop("slow")

    def break_undo(self):
        """Cancel "one" while no worker has the task of its undo."""
        self.remove_undo()
        self.change("cancel")
        self.settle()

    def repair_undo(self):
        self.flows.app.tasks["slow"] = self.slow
        assert self.outbox.find_tasks(name="outbox.undo").change("retry", **OPERATOR).settled == 1
        self.finish_undo()


@pytest.mark.promise("T18")
def test_a_caller_waits_for_a_slow_undo(flows):
    trips = SlowTrips(flows)
    child = trips.define("child", trips.renting(raising(OSError())), has_steps=True)
    trips.start(lambda step: step.call("child", child.s()))
    trips.settle()
    assert trips.state == "suspended"
    trips.finish_undo()
    assert trips.state == "failed"


# Unique keys

UNIQUE = {"unique_key": "trip", "unique_until": "finished"}


def start_unique(trips, then=waiting):
    """Return the id of the new call. One that is given an id has no unique key."""
    trips.release(trips.renting(then))
    task_id = trips.task.delay().id
    trips.flows.work()
    return task_id


def stop(trips, way, task_id="one"):
    """Stop a call, and run nothing yet."""
    if way == "revoke":
        trips.outbox.revoke(task_id)
    elif way == "cancel":
        trips.outbox.find_tasks(task_id).change("cancel", **OPERATOR)


def call_directly(trips):
    trips.task.delay()


def call_in_a_transaction(trips):
    trips.outbox.run_in_transaction("default", lambda _: trips.task.delay())


@pytest.mark.long_variants
@pytest.mark.promise("T14")
@pytest.mark.parametrize("call", [call_directly, call_in_a_transaction])
@pytest.mark.parametrize("way", ["revoke", "cancel", "fail"])
def test_a_unique_key_is_kept_until_the_undo_has_ended(flows, way, call):
    trips = SlowTrips(flows, **UNIQUE)
    stop(trips, way, start_unique(trips, raising(OSError()) if way == "fail" else waiting))
    trips.release(lambda step: trips.do(step, "next"))
    for _ in range(2):
        call(trips)
        trips.settle()
    assert trips.done == []
    trips.finish_undo()
    call(trips)
    trips.settle()
    assert (trips.undone, trips.done) == ([("slow", "machine")], ["next"])


@pytest.mark.promise("T14")
@pytest.mark.parametrize("flows", ["mongo"], indirect=True)
def test_a_call_whose_transaction_commits_during_the_undo_does_not_run_beside_it(flows):
    trips = SlowTrips(flows, **UNIQUE)
    outside = copy_context()

    def body(_):
        trips.task.delay()
        outside.run(lambda: stop(trips, "cancel", start_unique(trips)))
        trips.release(lambda step: trips.do(step, "next"))

    trips.outbox.run_in_transaction("default", body)
    trips.settle()
    assert (len(trips.documents("slow")), trips.done) == (1, [])


@pytest.mark.promise("T14")
@pytest.mark.parametrize("way", ["revoke", "cancel"])
def test_a_call_that_has_outlived_the_record_of_its_key_keeps_the_key(flows, way):
    trips = SlowTrips(flows, **UNIQUE)
    task_id = start_unique(trips)
    assert trips.outbox.store.database["unique_keys"].delete_many({}).deleted_count == 1
    stop(trips, way, task_id)
    assert trips.task.delay().id == task_id


@pytest.mark.promise("T14")
def test_a_call_that_is_unique_until_its_start_is_not_merged_into_an_undone_one(flows):
    trips = SlowTrips(flows, unique_key="trip")
    trips.release(lambda step: (step.add_undo("rent", trips.slow.s()), 1 / 0))
    task_id = trips.task.delay().id
    flows.work()
    trips.change_document(task_id, attempts=0)  # Not every failure uses an attempt.
    assert trips.task.delay().id != task_id


@pytest.mark.promise("T14")
def test_a_failed_task_does_not_keep_its_key_for_the_undo_of_another(flows):
    trips = SlowTrips(flows)
    sync = trips.define("sync", raising(OSError()), **UNIQUE)
    task_id = sync.delay().id
    trips.begin(raising(OSError()))
    trips.change_document(task_id, undone_by=trips.row.undone_by)
    assert sync.delay().id != task_id


# Retention


def let_pass(trips, kit, hours, times):
    """Let time pass with a worker's checks. Returns whether "one" is still stored."""
    for _ in range(times):
        kit.run_for(timedelta(hours=hours))
        retention = Retention(trips.outbox.store, trips.outbox.runtime, None)
        (retention.step if retention.is_used else retention.review_wide_groups)()
        kit.run_for("2m")
        kit.outbox.twin.storage.expire(at_once=True)
    return bool(trips.documents("process"))


@pytest.mark.long_variants
@pytest.mark.promise("T25")
@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize(("keep_for", "hours"), [("1h", 2), (None, 72)])
def test_a_call_is_kept_while_its_undo_is_unfinished_or_has_failed(timed, kit, keep_for, hours, has_failed):
    trips = SlowTrips(timed, keep_for=keep_for)
    trips.begin()
    if has_failed:
        trips.break_undo()
    else:
        trips.outbox.revoke("one")
    assert let_pass(trips, kit, hours, times=4)
    (trips.repair_undo if has_failed else trips.finish_undo)()
    assert trips.undone == [("slow", "machine")]
    assert not let_pass(trips, kit, hours, times=3)


@pytest.mark.long
@pytest.mark.promise("T25")
def test_a_late_result_is_kept_for_an_undo_that_has_failed(timed, kit):
    trips = SlowTrips(timed)

    def rent():
        trips.outbox.revoke("one", called.request.id)
        assert called.is_cancelled
        trips.remove_undo()
        return "machine"

    called = trips.define("rent", rent)
    trips.start(lambda step: (step.add_undo("rent", trips.slow.s()), step.call("rent", called.s())))
    let_pass(trips, kit, 5 * 24, times=20)
    trips.repair_undo()
    assert trips.undone == [("slow", "machine")]


@pytest.mark.promise("T25")
def test_an_old_failure_is_undone_when_it_is_discarded(timed, kit):
    trips = Trips(timed)
    trips.start(lambda step: (trips.book(step, "room", on_failure=False), 1 / 0))
    kit.run_for("2h")
    Retention(trips.outbox.store, trips.outbox.runtime, timedelta(hours=1)).step()
    trips.settle()
    assert (trips.state, trips.undone) == ("cancelled", [("room", "room-17")])


# Erasure


def refusal(report):
    assert report.settled == 0
    return " ".join(report.failures.values())


def erase_tenant(trips):
    return list(TenantErasure(trips.outbox, "default").erase(REQUEST))


def with_card(trips):
    database = trips.outbox.store.database
    names = ("trigger_effects", "chords", "chunks", "results", "runs", "unique_keys")
    return [one for name in names for one in database[name].find({}) if CARD in repr(one)]


@pytest.mark.long_variants
@pytest.mark.promise("T25")
@pytest.mark.parametrize("with_calls", [False, True])
@pytest.mark.parametrize("has_failed", [False, True])
def test_a_call_is_not_erased_while_its_undo_is_unfinished_or_has_failed(flows, with_calls, has_failed):
    trips = SlowTrips(flows)
    trips.begin()
    if has_failed:
        trips.break_undo()
        assert "has not called all the undos" in refusal(trips.erase(trips.row.undone_by))
    else:
        stop(trips, "cancel")
    assert "undo" in refusal(trips.erase(with_calls=with_calls))
    with pytest.raises(InvalidInputError, match="unfinished work"):
        erase_tenant(trips)
    (trips.repair_undo if has_failed else trips.finish_undo)()
    assert trips.undone == [("slow", "machine")]
    assert trips.erase(with_calls=with_calls).failed == 0
    assert trips.row.is_erased


@pytest.mark.promise("T25")
@pytest.mark.parametrize("with_calls", [False, True])
def test_a_failed_call_with_undos_must_be_cancelled_before_it_is_erased(flows, with_calls):
    trips = SlowTrips(flows)
    child = flows.value.s("child")
    trips.start(lambda step: (trips.book(step, "room", on_failure=False), step.call("child", child), 1 / 0))
    assert "cancel it first" in refusal(trips.erase(with_calls=with_calls))
    assert not trips.outbox.store.database["trigger_effects"].count_documents({"erased": True})
    with pytest.raises(InvalidInputError, match="a failed task that has some"):
        erase_tenant(trips)
    trips.change("cancel")
    trips.settle()
    assert (trips.undone, trips.erase(with_calls=with_calls).failed) == ([("room", "room-17")], 0)


@pytest.mark.long
@pytest.mark.promise("T25")
@pytest.mark.parametrize("erase", [lambda trips: trips.erase(with_calls=True), erase_tenant], ids=["task", "tenant"])
def test_an_erasure_leaves_nothing_of_undos(flows, erase):
    trips = SlowTrips(flows)
    echo = trips.define("give_back", lambda *args: args)
    broken = trips.define("broken", raising(OSError(CARD)))
    late = trips.define("late", lambda: (trips.outbox.revoke("one"), CARD)[1])

    def fails(step):
        step.add_undo("inner", echo.s(CARD))
        raise OSError(CARD)

    child = trips.define("child", fails, has_steps=True)

    def code(step):
        with suppress(OSError):
            step.call("child", child.s())
        step.add_undo("first", broken.s(CARD))
        step.add_undo("late", echo.s())
        step.call("late", late.s())

    trips.start(code)
    trips.settle()
    assert [CARD in one["message"] for one in trips.documents("give_back")] == [True, True]
    erase(trips)
    assert with_card(trips) == []


# Other commands


def test_a_waiting_undo_can_be_moved(flows):
    trips = SlowTrips(flows)
    trips.start(lambda step: (trips.book(step, "room"), waiting(step)))
    stop(trips, "cancel")
    undo = trips.outbox.find_tasks(name="outbox.undo")
    assert undo.change("move", to="nowhere", **OPERATOR).settled == 1
    trips.settle()
    assert trips.undone == []
    undo.change("move", to="celery", **OPERATOR)
    trips.settle()
    assert trips.undone == [("room", "room-17")]


def test_a_call_with_an_undo_is_not_handed_over_to_another_subscriber(flows):
    trips = SlowTrips(flows)
    trips.task.apply_async(task_id="one", countdown=60)
    assert is_untouched(trips.row)
    trips.change_document("one", has_undo=True)  # As after a run that was killed in its first step.
    assert not is_untouched(trips.row)


@pytest.mark.promise("O10")
@pytest.mark.parametrize("flows", ["mongo"], indirect=True)
@pytest.mark.parametrize(
    ("way", "held", "action"), [("revoke", "process", "cancel"), ("cancel", "outbox.undo", "retry")]
)
def test_after_a_restore_an_undo_waits_for_an_operator(flows, way, held, action):
    trips = Trips(flows)
    outbox = trips.outbox
    trips.start(lambda step: (trips.book(step, "room"), waiting(step)))
    stop(trips, way)
    declare_restore(outbox.store, MongoRestore(outbox.store.database), outbox.runtime, REQUEST)
    trips.settle()
    assert trips.undone == []
    assert outbox.find_tasks(name=held, state="failed").change(action, **OPERATOR).settled == 1
    trips.settle()
    assert trips.undone == [("room", "room-17")]
