"""An operation by id finds a call that has been made, although MongoDB does not show it yet."""

import asyncio
from datetime import timedelta

import pytest
from celery import chain, chord
from pymongo import MongoClient

from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.tasks.canvas import batches
from outbox_core.tasks.canvas.unreached import review_revocations
from outbox_core.tasks.store.unreached import MongoUnreached


@pytest.fixture
def listen(app):
    return app.task(name="listen", bind=True)(lambda self, *_: [self.step.wait_for("note") for _ in range(2)])


def look_up_and_signal(outbox, task_id):
    task = outbox.task(task_id).task
    assert (task.name, task.state, outbox.progress(task_id).state) == ("listen", "waiting", "waiting")
    page = outbox.output_page(task_id)
    assert (page.items, page.has_ended) == ((), False)
    for value in (1, 2):
        outbox.signal(task_id, "note", value)


@pytest.fixture(params=["alone", "chain", "chord"])
def call(request, listen, echo):
    return {"alone": listen.s(), "chain": echo.s() | listen.s(), "chord": chord([echo.s()], listen.s())}[request.param]


def test_a_call_is_found_at_once(app, kit, call):
    result = call.delay()
    look_up_and_signal(app.outbox, result.id)
    kit.run_for("1m")
    assert result.get(1) == [1, 2]


def test_a_call_is_found_in_its_batch(app, kit, call):
    with app.outbox.batch():
        result = call.delay()
        look_up_and_signal(app.outbox, result.id)
    kit.run_for("1m")
    assert result.get(1) == [1, 2]


def test_a_call_is_found_in_its_asynchronous_batch(app, kit, listen):
    async def send():
        async with app.outbox.batch():
            result = listen.delay()
            for value in (1, 2):
                await app.outbox.asignal(result.id, "note", value)
            assert (await app.outbox.aprogress(result.id)).state == "waiting"
            return result

    result = asyncio.run(send())
    kit.run_for("1m")
    assert result.get(1) == [1, 2]


@pytest.mark.parametrize("where", ["body", "transaction", "step", "handler"])
def test_a_call_is_found_by_the_task_that_made_it(app, kit, listen, where):
    made = []

    def send(*_):
        made.append(listen.delay())
        look_up_and_signal(app.outbox, made[0].id)

    def body(self):
        if where == "step":
            self.step.transaction("send", send)
        elif where != "handler":
            send()

    options = {"transaction": {"transactional": True}, "handler": {"on_success": send}}.get(where, {})
    app.task(name="sender", bind=True, **options)(body).delay()
    kit.run_for("1m")
    assert [result.get(1) for result in made] == [[1, 2]]


@pytest.mark.parametrize("commits", [True, False])
def test_a_call_is_found_in_its_transaction_and_not_after_a_rollback(app, mongo_server, work, listen, commits):
    outbox = app.outbox
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        session.start_transaction()
        with outbox.using(session):
            result = listen.delay()
            look_up_and_signal(outbox, result.id)
        session.commit_transaction() if commits else session.abort_transaction()
    if commits:
        for _ in range(3):
            outbox.tenant("default").effects.unblock()
            work()
        assert result.get(1) == [1, 2]
    else:
        with pytest.raises(EffectNotFoundError):
            outbox.progress(result.id)


def test_a_member_of_a_wide_chord_is_found_before_a_worker_stores_it(app, kit, listen, echo, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 2)
    result = chord([*(echo.s() for _ in range(4)), listen.s()], echo.s()).delay()
    assert app.outbox.store.part(MongoUnreached).holders()
    look_up_and_signal(app.outbox, result.parent.results[-1].id)
    kit.run_for("1m")
    assert result.get(1)[0][-1] == [1, 2]


def test_a_signal_waits_for_its_task_and_ends_with_a_cancelled_chain(app, kit, listen, echo):
    kept, cancelled = ((echo.s().set(countdown=600) | listen.s()).delay() for _ in range(2))
    for result in (kept, cancelled):
        look_up_and_signal(app.outbox, result.id)
    app.outbox.revoke(cancelled.parent.id)
    kit.run_for("15m")
    assert kept.get(1) == [1, 2]
    assert list(app.outbox.find_tasks(state="retrying,waiting,suspended")) == []
    with pytest.raises(InvalidInputError, match="has failed or was cancelled"):
        app.outbox.signal(cancelled.id, "note")


def pass_days(app, kit, days):
    for _ in range(days // 10):
        kit.advance(timedelta(days=10))
        kit.drain_and_run_all()
        review_revocations(app.outbox.store)


@pytest.mark.long_variants
@pytest.mark.parametrize("shape", ["chain", "long chain", "chord"])
def test_a_revocation_lasts_until_its_canvas_reaches_the_task(app, kit, echo, shape):
    sent = []
    send = app.task(name="send")(lambda *_: sent.append(1)).s().set(task_id="reminder")
    wait = app.task(name="wait", bind=True)(lambda self, *_: self.step.sleep("rest", timedelta(days=200))).si()
    between = [echo.si() for _ in range(15 if shape == "long chain" else 0)]
    (chord([wait], send) if shape == "chord" else chain(echo.si(), wait, *between, send, echo.si())).delay()
    pass_days(app, kit, 20)
    app.outbox.revoke("reminder")
    pass_days(app, kit, 180)
    kit.advance(timedelta(days=10))
    kit.drain_and_run_all()
    assert (sent, app.outbox.progress("reminder").state) == ([], "cancelled")
    pass_days(app, kit, 40)
    assert app.outbox.store.maintenance.revoked(["default|#task|reminder"]) == {}


def test_a_filter_never_retries_a_failed_task_that_was_revoked(app, kit):
    result = app.task(name="fail")(lambda: 1 / 0).delay()
    kit.drain_and_run_all()
    app.outbox.revoke(result.id)
    pass_days(app, kit, 120)
    report = app.outbox.find_tasks(state="failed").change("retry", by="ann", why="test")
    assert (report.settled, report.failed) == (0, 1)
