"""Writes that lack their transaction's session, and writes for a call that a transactional batch then fails."""

from contextlib import nullcontext, suppress

import pytest
from pymongo.errors import AutoReconnect

from outbox_core import Batch, StrictModeError
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.mongo.errors import translated
from outbox_core.errors import TransientError
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest
from tests.checks.installed import installed
from tests.checks.writes import WRITES


def define_writer(app, write):
    @app.task(name="write", bind=True, transactional=True, shared=False)
    def task(self):
        write(self.transaction.database["rows"])

    return task


@pytest.mark.parametrize("method", [pytest.param("insert_one", marks=pytest.mark.quick), *list(WRITES)[1:]])
def test_write_without_session_fails_the_task_before_the_write(make_app, rows, method):
    app = make_app()
    result = define_writer(app, WRITES[method]).delay()
    app.outbox.run_slice("default")
    assert (result.state, type(result.result), rows.count_documents({})) == ("FAILURE", StrictModeError, 0)
    assert "[write-without-session:write]" in str(result.result)


def carry_on(_task): ...


def raise_retried_error(_task):
    raise ConnectionError


def ask_for_retry(task):
    raise task.retry(countdown=0)


@pytest.mark.parametrize("reaction", [carry_on, raise_retried_error, ask_for_retry])
@pytest.mark.parametrize("place", ["task", "batch", "step", "around step", "around run_in_transaction"])
def test_a_refused_write_that_is_caught_neither_commits_nor_is_retried(make_app, rows, mongo_harness, place, reaction):
    app = make_app()
    runs = []

    def write(transaction):
        transaction.database["rows"].insert_one({}, session=transaction.session)
        with nullcontext() if place.startswith("around") else suppress(StrictModeError):
            transaction.database["rows"].insert_one({})

    options = {"transactional": place in {"task", "batch"}, "batch": Batch(wait=0) if place == "batch" else None}

    @app.task(name="write", bind=True, autoretry_for=(Exception,), default_retry_delay=0, shared=False, **options)
    def task(self, *_calls):
        runs.append(self.request.retries)
        with suppress(StrictModeError):
            if self.transactional:
                write(self.transaction)
            elif place == "around run_in_transaction":
                app.outbox.run_in_transaction("default", write)
            else:
                self.step.transaction("write", write)
        reaction(self)

    result = task.delay()
    for _ in range(2):
        app.outbox.run_slice("default", queue="#limit:write" if place == "batch" else "")
    assert (result.state, type(result.result), runs, rows.count_documents({})) == ("FAILURE", StrictModeError, [0], 0)
    assert mongo_harness.database["trigger_effects"].find_one({"event_id": result.id})["state"] == "failed"


def test_a_refused_write_that_is_caught_outside_a_task_prevents_the_commit(make_app, rows):
    def write(transaction):
        transaction.database["rows"].insert_one({}, session=transaction.session)
        with suppress(StrictModeError):
            transaction.database["rows"].insert_one({})

    with pytest.raises(StrictModeError, match="write-without-session"):
        make_app().outbox.run_in_transaction("default", write)
    assert rows.count_documents({}) == 0


def test_a_refused_write_that_a_batch_catches_fails_only_its_call(make_app, rows):
    app = make_app()

    def body(calls, write, _update):
        for call in calls:
            write([call.args[0]])
            if call.args[0] == "bad":
                with suppress(StrictModeError):
                    app.tasks["index"].transaction.database["rows"].insert_one({})

    assert [one.state for one in run_batch(app, body)] == ["SUCCESS", "FAILURE", "SUCCESS"]
    assert rows.distinct("_id") == ["a", "c"]


@pytest.mark.parametrize("block", ["using", "batch"])
def test_write_without_session_fires_in_a_block_with_the_tasks_session(make_app, rows, block):
    app = make_app()

    def write(rows):
        with getattr(app.outbox, block)(app.tasks["write"].transaction.session):
            rows.insert_one({})

    result = define_writer(app, write).delay()
    app.outbox.run_slice("default")
    assert (type(result.result), rows.count_documents({})) == (StrictModeError, 0)


def test_write_without_session_fires_in_a_direct_call_and_in_a_step(make_app, rows):
    app = make_app()

    @app.task(name="stepped", bind=True, shared=False)
    def stepped(self):
        self.step.transaction("write", lambda transaction: transaction.database["rows"].insert_one({}) and None)

    with pytest.raises(StrictModeError, match="write-without-session:write"):
        define_writer(app, WRITES["insert_one"])()
    result = stepped.delay()
    app.outbox.run_slice("default")
    assert "write-without-session:stepped" in str(result.result)
    assert rows.count_documents({}) == 0


def test_write_without_session_passes_for_deliberate_writes_and_those_of_the_outbox(make_app, rows):
    app = make_app(allow=["write-without-session:write"])

    @app.task(name="ordered", ordering_key=lambda: "key", shared=False)
    def ordered(): ...

    @app.task(name="correct", bind=True, transactional=True, shared=False)
    def correct(self):
        own = self.transaction.database["rows"]
        own.find_one()
        own.insert_one({}, session=self.transaction.session)
        with app.outbox.outside_transaction():
            own.insert_one({})
        self.update_state(state="PROGRESS")
        ordered.delay()
        app.outbox.publish("written", {})

    results = [correct.delay(), define_writer(app, WRITES["insert_one"]).delay()]
    app.outbox.run_slice("default")
    assert ([one.state for one in results], rows.count_documents({})) == (["SUCCESS"] * 2, 3)


def test_write_without_session_fires_after_the_store_has_written_or_failed(make_app, rows):
    app = make_app()

    @app.task(name="write", bind=True, transactional=True, shared=False)
    def write(self):
        self.update_state(state="PROGRESS")
        with pytest.raises(TransientError), translated():
            raise AutoReconnect("the connection was lost")
        self.transaction.database["rows"].insert_one({})

    result = write.delay()
    app.outbox.run_slice("default")
    assert "[write-without-session:write]" in str(result.result)
    assert rows.count_documents({}) == 0


def test_write_without_session_passes_for_commands_and_pipelines_that_read_or_are_deliberate(make_app, rows):
    app = make_app()

    def write(own):
        own.database.command("count", "rows")
        own.aggregate([{"$match": {}}])
        own.database.command("insert", "rows", documents=[{}], session=app.tasks["write"].transaction.session)
        with app.outbox.outside_transaction():
            WRITES["$merge"](own)

    result = define_writer(app, write).delay()
    app.outbox.run_slice("default")
    assert (result.state, rows.count_documents({})) == ("SUCCESS", 2)


def write_then_fail(calls, write, _update):
    for call in calls:
        write([call.args[0]])
        if call.args[0] == "bad":
            call.fail(ValueError(call.args[0]))


def write_all_then_retry(calls, write, _update):
    write([call.args[0] for call in calls])
    for call in calls:
        if call.args[0] == "bad":
            call.retry(countdown=600)


def fail_or_write(calls, write, _update):
    for call in calls:
        if call.args[0] == "bad":
            call.fail(ValueError())
        else:
            write([call.args[0]])


def read_all_then_fail_or_write(calls, write, update):
    assert [call.args for call in calls]
    fail_or_write(calls, write, update)


def fail_if_nothing_matches(calls, write, update):
    for call in calls:
        if call.args[0] != "bad":
            write([call.args[0]])
        elif not update("bad").modified_count:
            call.fail(ValueError())


def fail_then_write_the_rest(calls, write, _update):
    calls[1].fail(ValueError())
    write([call.args[0] for call in calls if call.args[0] != "bad"])


def run_batch(app, body):
    """Return the states of three calls, of which the second is bad."""

    @app.task(name="index", bind=True, transactional=True, batch=Batch(size=3, wait=0), shared=False)
    def index(self, calls):
        own = self.transaction.database["rows"]
        session = self.transaction.session
        body(
            calls,
            lambda names: own.insert_many([{"_id": name} for name in names], session=session),
            lambda name: own.update_one({"_id": name}, {"$set": {"n": 1}}, session=session),
        )

    results = [index.apply_async((name,), task_id=str(number)) for number, name in enumerate(["a", "bad", "c"])]
    while app.outbox.run_slice("default", queue="#limit:index").claimed:
        pass
    return results


@pytest.mark.parametrize("body", [write_then_fail, write_all_then_retry])
def test_failed_call_commits_fires_for_that_call_alone(make_app, rows, body):
    results = run_batch(make_app(), body)
    assert [one.state for one in results] == ["SUCCESS", "FAILURE", "SUCCESS"]
    assert (type(results[1].result), rows.distinct("_id")) == (StrictModeError, ["a", "c"])


@pytest.mark.parametrize(
    "body", [fail_or_write, read_all_then_fail_or_write, fail_if_nothing_matches, fail_then_write_the_rest]
)
def test_failed_call_commits_passes_if_nothing_was_written_for_the_call(make_app, rows, body):
    app = make_app()
    failures = []
    app.outbox.runtime.checks.on_failure = failures.append
    results = run_batch(app, body)
    assert [one.state for one in results] == ["SUCCESS", "FAILURE", "SUCCESS"]
    assert (failures, rows.distinct("_id")) == ([], ["a", "c"])


@pytest.mark.parametrize("what", ["call", "event"])
def test_failed_call_commits_fires_for_calls_and_events(what):
    with installed(None) as app, OutboxTest(app=app, bots={}) as kit:

        @app.task(name="notify", shared=False)
        def notify(_names): ...

        @app.task(name="index", transactional=True, batch=Batch(wait=0), shared=False)
        def index(calls):
            write = notify.delay if what == "call" else lambda names: app.outbox.publish("indexed", {"names": names})
            write_then_fail(calls, write, None)

        index.delay("bad")
        (effect,) = kit.drain_and_run_all()
        assert "failed-call-commits:index" in effect.error


def test_failed_call_commits_fires_for_a_bot():
    def index(calls):
        for call in calls:
            call.run.transaction.append(type="indexed")
            call.fail(ValueError())

    bot = Bot(bot_id="index", function=index, transactional=True, flow=Flow(batch=Batch(wait=0)))
    kit = OutboxTest(bots=[bot])
    kit.subscribe("pages", "index", types=["saved"])
    kit.publish("saved", {})
    (effect,) = kit.drain_and_run_all()
    assert "failed-call-commits:index" in effect.error
