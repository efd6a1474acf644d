"""Readers of a task that a chain or chord has not stored yet."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Task, chain, chord, group

from outbox_core import EffectNotFoundError
from outbox_core.tasks.output import api
from outbox_core.tasks.output.polling import read_batches
from outbox_core.tasks.output.store.pages import MongoOutput, MongoOutputReads
from tests.tasks.output.reading import OPERATOR, values
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T35")

CANVASES = {
    "chain": lambda first, last: first | last,
    "chord": lambda first, last: chord([first], last),
    "chain in a chord": lambda first, last: chord([first | last.clone()], last),
    "chord in a chain": lambda first, last: chain(first, chord([last.clone(), last.clone()], last)),
}
canvases = pytest.mark.parametrize("canvas", CANVASES.values(), ids=CANVASES)


@pytest.fixture
def fail(app):
    @app.task(name="shop.fail")
    def fail():
        raise ValueError

    return fail


@canvases
def test_a_reader_waits_for_the_earlier_tasks(app, work, say, canvas, monkeypatch):
    original = MongoOutputReads.plans
    rounds = []

    def plans(reads, task_ids):
        rounds.append(task_ids)
        return original(reads, task_ids)

    monkeypatch.setattr(MongoOutputReads, "plans", plans)
    monkeypatch.setattr(api, "UNKNOWN_S", 0)
    result = canvas(say.si("first"), say.si("last")).delay()
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(values, app, result)
        wait_until(lambda: len(rounds) > 3 or reading.done())
        monkeypatch.setattr(api, "UNKNOWN_S", 10)
        work()
        assert reading.result(20) == ["last"]


@canvases
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_reading_ends_when_an_earlier_task_fails_or_is_cancelled(app, work, say, fail, canvas, is_cancelled):
    result = canvas(fail.si(), say.si("never")).delay()
    assert not app.outbox.output_page(result.id).has_ended
    if is_cancelled:
        app.outbox.find_tasks(name="shop.fail").change("cancel", **OPERATOR)
    work()
    assert app.outbox.output_page(result.id).has_ended
    assert values(app, result) == []


def test_a_step_in_the_middle_of_a_long_chain_is_awaited(app, kit, say, fail):
    steps = [say.si() for _ in range(30)]
    steps[2] = fail.si().set(countdown=60)
    steps[20].set(task_id="middle")
    chain(steps).delay()
    kit.drain_and_run_all()
    assert not app.outbox.output_page("middle").has_ended
    kit.run_for(60)
    assert app.outbox.output_page("middle").has_ended


def test_an_error_link_that_is_stored_during_a_round_is_read(app, work, say, fail, monkeypatch):
    original = MongoOutputReads.plans

    def plans(reads, task_ids):
        work()
        return original(reads, task_ids)

    monkeypatch.setattr(MongoOutputReads, "plans", plans)
    fail.apply_async(link_error=say.si("sorry").set(task_id="link"))
    assert [item.value for item in app.outbox.output("link")] == ["sorry"]


def test_only_durable_tasks_of_the_tenant_are_awaited(app, kit, say):
    @app.task(name="shop.plain", base=Task)
    def plain():
        pass

    result = (say.si() | plain.si() | say.si()).delay()
    members = group(say.si(), say.si()).delay()
    for task_id, tenant in [(result.parent.id, None), (members.id, None), (result.id, "other")]:
        with pytest.raises(EffectNotFoundError, match="may have expired"):
            app.outbox.output_page(task_id, tenant=tenant)
    kit.drain_and_run_all()
    with pytest.raises(EffectNotFoundError, match="follows an ordinary task"):
        app.outbox.output_page(result.id)


def test_a_round_takes_four_commands_for_any_number_of_canvases(app, say):
    results = [canvas(say.si(), say.si()).delay() for canvas in CANVASES.values() for _ in range(3)]
    with app.outbox.store.part(MongoOutput).reading() as reads:
        batches = read_batches(reads, [api._cursor(result.app.outbox, result.id, 0, None) for result in results])
    assert reads.commands == 4
    assert [batch.has_ended for batch in batches.values()] == [False] * len(results)


def test_a_page_reads_its_call_once(app, kit, say, monkeypatch):
    original = MongoOutputReads.tasks
    asked = []

    def tasks(reads, task_ids):
        asked.append(task_ids)
        return original(reads, task_ids)

    result = say.delay(1, 2, 3)
    kit.drain_and_run_all()
    monkeypatch.setattr(MongoOutputReads, "tasks", tasks)
    assert [item.value for item in app.outbox.output_page(result.id, limit=2).items] == [2, 3]
    assert asked == [{result.id}]
