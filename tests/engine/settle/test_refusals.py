"""A task whose outcome MongoDB can never accept fails once, and everything that waits for it learns of that."""

import pytest
from celery import chord
from celery.exceptions import ChordError
from pymongo.errors import BulkWriteError, OperationFailure

from outbox_core import Batch
from outbox_core.dev.servers import CACHE_GB
from outbox_core.engine.mongo.errors import as_outbox_error
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.errors import TooLargeForCacheError, TransientError, UnstorableRowError, WriteConflictError
from tests.tasks.flows import Flows

pytestmark = pytest.mark.promise("E59")

CAUSE = "transaction is too large and will not fit in the storage engine cache"


@pytest.fixture
def refuse(monkeypatch):
    """Make the writes fail that would store a success of the task "refused"."""

    def install(code=388, times=1_000):
        remaining = iter(range(times))
        claims_at = {"settle_claims": 0, "settle_in": 1, "settle_with_calls": 1}

        def refusing(original, position):
            def write(effects, *args, **options):
                for claim, settlements in args[position]:
                    own = [settlements[one.effect_id] for one in claim.effects if one.bot_id == "refused"]
                    if any(one.outcome == "delivered" for one in own) and next(remaining, None) is not None:
                        raise as_outbox_error(OperationFailure(CAUSE, code))
                return original(effects, *args, **options)

            return write

        for name, position in claims_at.items():
            monkeypatch.setattr(MongoEffectStore, name, refusing(getattr(MongoEffectStore, name), position))

    return install


def refused_task(flows, **options):
    def refused(_task, *_args):
        return flows.do("refused")

    return flows.flow(refused, **options)


def assert_failed_once(flows, result, cause=CAUSE):
    row = flows.row(result)
    assert (row["state"], row["claims"], flows.ran("value").count("refused")) == ("failed", 1, 1)
    assert cause in row["last_error"]
    assert flows.app.AsyncResult(result.id).state == "FAILURE"
    assert flows.unfinished() == {"failed": 1}


@pytest.mark.parametrize("backend", ["cache+memory://", "outbox"])
@pytest.mark.parametrize("transactional", [False, True])
def test_a_refused_outcome_fails_the_result_and_the_chain_and_calls_error_links(flows, refuse, transactional, backend):
    flows.app.conf.result_backend = backend
    refuse()
    first = refused_task(flows, transactional=transactional).si().on_error(flows.errback.s())
    last = (first | flows.value.si("next")).delay()
    bystander = (flows.value.si(1) | flows.value.si(2)).delay()
    flows.work()
    assert_failed_once(flows, last.parent)
    assert flows.ran("errback") == [last.parent.id]
    assert (last.state, bystander.get(1)) == ("FAILURE", 2)


def test_a_task_without_follow_on_tasks_fails_too(flows, refuse):
    refuse(10334)
    result = refused_task(flows).delay()
    bystander = flows.value.delay(1)
    flows.work()
    assert_failed_once(flows, result)
    assert flows.row(bystander)["state"] == "done"


@pytest.mark.parametrize("transactional", [False, True])
def test_a_refused_outcome_fails_its_chord(flows, refuse, transactional):
    refuse()
    member = refused_task(flows, transactional=transactional).si()
    result = chord([flows.value.si(1), member], flows.total.s().on_error(flows.errback.s())).delay()
    flows.work()
    assert isinstance(result.result, ChordError)
    assert CAUSE in str(result.result)
    assert (flows.ran("value").count("refused"), flows.ran("errback")) == (1, [result.id])


def test_the_caller_of_a_task_with_a_refused_outcome_gets_the_error(flows, refuse):
    refuse()
    child = refused_task(flows)

    def caller(task):
        try:
            return task.step.call("child", child.si())
        except Exception as error:  # noqa: BLE001 - the test reads it
            return str(error)

    result = flows.flow(caller).delay()
    flows.work()
    assert CAUSE in flows.result(result)


def test_a_transactional_batch_of_one_call_fails(flows, refuse):
    refuse()
    result = refused_task(flows, transactional=True, batch=Batch(size=1)).delay()
    flows.app.outbox.run_slice("default", queue=flows.row(result)["queue"])
    assert_failed_once(flows, result)


@pytest.mark.parametrize("code", [8, 50, 365])
def test_no_task_fails_because_of_a_transient_or_unknown_error(flows, refuse, code):
    refuse(code, times=3)
    result = (refused_task(flows).si() | flows.value.si("next")).delay()
    flows.work()
    assert (result.get(1), flows.ran("value")) == ("next", ["refused", "next"])


@pytest.mark.quick
@pytest.mark.parametrize("task_id", ["a-first", "z-last"])
def test_an_outcome_that_a_validator_refuses_fails_its_task_and_no_other(app, mongo_harness, task_id):
    """MongoDB writes a group in the order of its ids, and stops at the refused one."""
    flows = Flows(app)
    result = refused_task(flows).apply_async(task_id=task_id)
    bystanders = [flows.value.apply_async((number,), task_id=f"other-{number}") for number in range(4)]
    with mongo_harness.rows_must({"$nor": [{"bot_id": "refused", "state": "done"}]}):
        flows.work()
    assert_failed_once(flows, result, "Document failed validation")
    assert {flows.row(one)["state"] for one in bystanders} == {"done"}


def test_a_task_still_fails_if_the_call_that_reports_its_failure_is_refused_too(app, mongo_harness):
    flows = Flows(app)
    result = chord([refused_task(flows).si() | flows.total.s()], flows.value.si("body")).delay()
    with mongo_harness.rows_must({"bot_id": {"$nin": ["total", "outbox.fail_canvas"]}}):
        flows.work()
    assert isinstance(result.result, ChordError)
    assert "Document failed validation" in str(result.result)
    assert flows.ran("value") == ["refused"]


def test_a_chord_whose_body_is_refused_fails(app, mongo_harness):
    flows = Flows(app)
    result = chord([flows.value.si(1)], flows.total.s().on_error(flows.errback.s())).delay()
    with mongo_harness.rows_must({"bot_id": {"$ne": "total"}}):
        flows.work()
    assert "Document failed validation" in str(result.result)
    assert (result.state, flows.ran("errback"), flows.unfinished()) == ("FAILURE", [result.id], {"failed": 1})


@pytest.fixture
def large_cache(mongo_harness):
    """With its usual small cache, the server can refuse a write of 15 MB, depending on what earlier tests wrote."""
    admin = mongo_harness.database.client.admin
    admin.command("setParameter", wiredTigerEngineRuntimeConfig="cache_size=2G")
    yield
    admin.command("fsync")
    admin.command("setParameter", wiredTigerEngineRuntimeConfig=f"cache_size={int(CACHE_GB * 1024)}M")


@pytest.mark.usefixtures("large_cache")
def test_a_result_that_makes_its_document_too_large_fails_its_task(app, mongo_harness):
    app.conf.result_backend = "outbox"
    flows = Flows(app)

    def refused(_task):
        return flows.do("refused") + "x" * 3_000_000

    result = flows.flow(refused).delay()
    mongo_harness.change("trigger_effects", flows.effect_id(result.id), padding="x" * 15_000_000)
    flows.work()
    assert_failed_once(flows, result, "MongoDB refused this")


@pytest.mark.parametrize(
    ("codes", "concern_errors", "expected"),
    [
        ([121, 17419], [], UnstorableRowError),
        ([388], [], TooLargeForCacheError),
        ([121, 50], [], TransientError),
        ([121], [{"code": 64}], TransientError),
    ],
)
def test_a_bulk_write_is_refused_only_if_all_its_errors_concern_documents(codes, concern_errors, expected):
    details = {"writeErrors": [{"code": code, "errmsg": "no"} for code in codes], "writeConcernErrors": concern_errors}
    assert type(as_outbox_error(BulkWriteError(details))) is expected


@pytest.mark.parametrize(("code", "is_conflict"), [(112, True), (189, False)])
def test_a_failover_that_aborts_a_transaction_is_not_a_conflict(code, is_conflict):
    error = OperationFailure("aborted", code, {"errorLabels": ["TransientTransactionError"]})
    assert isinstance(as_outbox_error(error), WriteConflictError) is is_conflict
