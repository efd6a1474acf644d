"""Outcomes that share a command with what follows them, and each case that needs separate commands, on both stores."""

from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from celery import group

from outbox_core.engine.model.effect import Claim, Holder
from outbox_core.engine.settle.starting import Start
from outbox_core.engine.settle.writer import CombinedCommit
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.engine.store.effects_codec import EFFECTS, decode_effect
from outbox_core.errors import RetryLater
from tests.engine.workflows.store.operating import state
from tests.tasks.flows import Flows

pytestmark = pytest.mark.promise("T04", "T12")


@pytest.fixture
def commits(monkeypatch):
    """How each combined commit ended."""
    found = []
    commit = CombinedCommit.commit

    def noted(*args):
        done = commit(*args)
        found.append("aborted" if done is None else "resumed" if done.resumptions else "stored")
        return done

    monkeypatch.setattr(CombinedCommit, "commit", noted)
    return found


def documents(flows):
    return flows.app.outbox.store.database[EFFECTS]


def names(flows):
    return sorted(row["bot_id"] for row in documents(flows).find({}))


def chained(flows, act=lambda _task: None):
    """Run a task that is followed by the task "next"."""
    first = flows._task("first", act).si().set(task_id="first")
    (first | flows.value.si("next").set(task_id="next")).delay()
    flows.work()


def caller_of(flows, child):
    return flows._task("caller", lambda task: task.step.call("child", child)).apply_async(task_id="caller")


# Follow-on tasks


@pytest.mark.parametrize(("links", "expected"), [(16, ["stored"]), (17, [])])
def test_a_few_follow_on_tasks_share_the_command_of_the_outcome(flows, commits, links, expected):
    flows.value.apply_async((-1,), link=[flows.value.si(number) for number in range(links)])
    flows.work()
    assert (commits, sorted(flows.ran("value"))) == (expected, list(range(-1, links)))


@pytest.mark.parametrize("revoked", ["first", "next"])
def test_a_revocation_during_the_run_stops_the_follow_on_task(flows, commits, revoked):
    chained(flows, lambda _task: flows.app.outbox.revoke(revoked) and None)
    assert (commits[0], flows.runs, flows.unfinished()) == ("aborted", [], {})


def test_a_follow_on_task_whose_id_exists_is_not_stored_again(flows, commits):
    flows.value.apply_async(("earlier",), task_id="next")
    flows.work()
    chained(flows)
    assert (commits, flows.ran("value"), state(flows, "first")) == (["aborted"], ["earlier"], "succeeded")


def test_a_run_that_has_lost_its_claim_stores_no_follow_on_task(flows, commits):
    def lose(_task):
        documents(flows).update_one({"_id": flows.effect_id("first")}, {"$set": {"claim_id": "another"}})

    chained(flows, lose)
    assert (commits, names(flows), state(flows, "first")) == (["aborted"], ["first"], "running")


def test_a_run_that_has_lost_its_claim_is_not_hidden_by_an_existing_id(flows, commits):
    """The statement for the existing call matches, so the number of matches is that of a complete write."""

    def lose(_task):
        flows.value.apply_async(("other",), task_id="next", countdown=600)
        documents(flows).update_one({"_id": flows.effect_id("first")}, {"$set": {"claim_id": "another"}})

    chained(flows, lose)
    assert commits == ["aborted"]


@pytest.mark.quick
def test_a_refused_follow_on_task_fails_the_task_before_it(app, mongo_harness, commits):
    flows = Flows(app)
    with mongo_harness.rows_must({"bot_id": {"$ne": "value"}}):
        chained(flows)
    assert (commits[0], state(flows, "first"), flows.runs) == ("aborted", "failed", [])


# A call that is stored with the suspension


@pytest.mark.parametrize("value", [None, {"at": datetime(2030, 1, 2, tzinfo=UTC), "items": [[1], "$x"]}])
def test_a_call_of_one_task_takes_two_commits_and_no_other_task(flows, commits, value):
    result = caller_of(flows, flows._task("child", lambda _: value).si())
    flows.work()
    assert (flows.result(result), commits, names(flows)) == (value, ["stored", "resumed"], ["caller", "child"])


@pytest.mark.parametrize("form", ["one task", "own id", "group"])
def test_only_a_call_of_one_new_task_waits_for_the_outcome(timed, form):
    child = timed.value.si(1)
    signature = {"one task": child, "own id": child.clone().set(task_id="own"), "group": group(child)}[form]
    stored = []

    def caller(task):
        try:
            task.step.call("child", signature)
        finally:
            stored.append("value" in names(timed))

    timed.flow(caller).delay()
    timed.work()
    assert (stored, timed.ran("value")) == ([form != "one task", True], [1])


@pytest.mark.parametrize("ending", ["error", "retry", "later", "return"])
def test_the_call_is_made_once_whatever_the_task_does_after_its_suspension(flows, ending):
    def caller(task):
        with suppress(BaseException):
            return task.step.call("child", flows.value.si("child"))
        if ending == "retry":
            raise task.retry(countdown=0)
        if ending == "return":
            return "early"
        raise OSError("cleanup") if ending == "error" else RetryLater(timedelta(0), "busy")

    result = flows.flow(caller).delay()
    flows.work()
    assert (flows.ran("value"), state(flows, result.id), flows.unfinished()) == (["child"], "succeeded", {})
    assert flows.result(result) == "child"


def test_the_call_of_a_task_that_is_revoked_before_its_suspension_does_not_run(flows):
    def caller(task):
        flows.app.outbox.tenant("default").effects.revoke([task.request.id])
        task.step.call("child", flows.value.si("child"))

    result = flows.flow(caller).delay()
    flows.work()
    assert (flows.row(result)["outcome"], flows.runs, flows.unfinished()) == ("revoked", [], {})


# An outcome that resumes the caller


def test_a_caller_that_is_claimed_with_the_outcome_equals_its_document(flows, monkeypatch):
    pairs = []

    @contextmanager
    def starting(tasks):
        holder = Holder("own", "worker", datetime.now(UTC))
        start = Start({task.task_id: holder for task in tasks if task.work.bot_id == "caller"})
        yield start
        for effect in start.claimed:
            pairs.append((effect, decode_effect(documents(flows).find_one({"_id": effect.effect_id}))))
            fields = {"claim_id": "own", "worker": "worker", "claimed_at": effect.due_at, "lease_ends": 0}
            claim = Claim(effects=(effect,), more=False, **fields)
            assert flows.app.outbox.tenant("default").effects.release(claim, [effect.effect_id]) == 1

    def caller(task):
        task.step.run("before", flows.do, "before")
        task.step.call("first", flows.value.si(1))
        if not task.request.retries:
            flows.app.outbox.signal(task.request.id, "unread", 1)
            raise task.retry(countdown=0)
        return task.step.patched("new") and task.step.call("second", flows.value.si(2))

    monkeypatch.setattr("outbox_core.engine.settle.writer.start_none", starting)
    result = flows.flow(caller).delay()
    flows.work()
    assert (flows.result(result), len(pairs)) == (2, 2)
    for effect, stored in pairs:
        assert abs(effect.due_at - stored.due_at) < timedelta(seconds=5)
        assert replace(effect, due_at=stored.due_at) == stored


def reading_first(write_chords):
    """Read as a worker does, which does not wait for the first write."""
    return lambda commit, transaction, _start: write_chords(commit, transaction, lambda read: [read()].pop)


@pytest.mark.parametrize("change_of_caller", ["signal", "revoke"])
def test_a_caller_that_changes_after_it_was_read_is_left_to_the_chord(flows, commits, monkeypatch, change_of_caller):
    read = MongoEffectStore.suspended_tasks
    outbox = flows.app.outbox

    def read_and_change(*args):
        found = read(*args)
        monkeypatch.setattr(MongoEffectStore, "suspended_tasks", read)
        outbox.signal("caller", "go", "signal") if change_of_caller == "signal" else outbox.revoke("caller")
        return found

    def caller(task):
        return [task.step.call("child", flows.value.si("child")), task.step.wait_for("go")]

    monkeypatch.setattr(MongoEffectStore, "suspended_tasks", read_and_change)
    monkeypatch.setattr(CombinedCommit, "_write_chords", reading_first(CombinedCommit._write_chords))
    result = flows.flow(caller).apply_async(task_id="caller")
    flows.work()
    assert "resumed" not in commits
    assert (flows.ran("value"), flows.unfinished()) == (["child"], {})
    if change_of_caller == "signal":
        assert flows.result(result) == ["child", "signal"]
    else:
        assert flows.row(result)["outcome"] == "revoked"


@pytest.mark.long_variants
@pytest.mark.parametrize("how", ["retry", "steps", "replace", "large"])
def test_the_chord_resumes_the_caller_of_any_other_task(flows, commits, how):
    value = "x" * (300_000 if how == "large" else 1)

    def child(task):
        if how == "retry" and not task.request.retries:
            raise task.retry(countdown=0)
        if how == "steps":
            task.step.call("inner", group(flows.value.si(1)))
        return task.replace(flows.value.si(value)) if how == "replace" else value

    result = caller_of(flows, flows.flow(child).si())
    flows.work()
    assert (flows.result(result), "resumed" in commits, flows.unfinished()) == (value, False, {})


def test_a_value_for_which_the_steps_have_no_room_fails_the_call(timed, monkeypatch):
    for module in ("resuming", "steps"):
        monkeypatch.setattr(f"outbox_core.engine.workflows.{module}.MAX_STEP_BYTES", 2_000)
    result = caller_of(timed, timed.value.si("x" * 3_000))
    timed.work()
    assert state(timed, result.id) == "failed"
    assert timed.ran("value")
