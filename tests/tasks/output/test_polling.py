"""Readers on MongoDB wait for items and for the end, and share their commands."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from outbox_core import AccessDeniedError, EffectNotFoundError, TransientError
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.tasks.output import api
from outbox_core.tasks.output.polling import OutputPoller, read_batches
from outbox_core.tasks.output.store.pages import MongoOutput, MongoOutputReads
from outbox_core.tasks.store.results import MongoResults
from tests.tasks.output.reading import values
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T35")


def is_polling():
    return any(thread.name == "outbox-output-readers" for thread in threading.enumerate())


@pytest.mark.quick
def test_a_reader_gets_an_item_while_the_task_runs_and_ends_with_it(app, work):
    has_read = threading.Event()

    @app.task(name="shop.talk", bind=True)
    def talk(self):
        self.output.write("first")
        assert has_read.wait(20)
        self.output.write("last")

    reader = app.outbox.output(talk.delay().id)
    with ThreadPoolExecutor() as pool:
        pool.submit(work)
        assert next(reader).value == "first"
        has_read.set()
        assert [item.value for item in reader] == ["last"]


def test_the_last_items_are_read_although_the_call_ends_during_a_round(app, work, say, monkeypatch):
    original = MongoOutputReads.pages_at
    once = [work]

    def pages_at(reads, starts):
        found = original(reads, starts)
        if once:
            once.pop()()
        return found

    monkeypatch.setattr(MongoOutputReads, "pages_at", pages_at)
    assert values(app, say.delay("last")) == ["last"]


def test_a_round_takes_three_commands_for_any_number_of_streams_and_offsets(app, work, say):
    results = [say.delay(1, 2, 3) for _ in range(30)]
    work()
    cursors = [api._cursor(result.app.outbox, result.id, after, None) for result in results for after in range(4)]
    with app.outbox.store.part(MongoOutput).reading() as reads:
        batches = read_batches(reads, cursors)
    assert reads.commands == 3
    assert all(batch.has_ended and batch.pages[-1].end.offset == 4 for batch in batches.values())


@pytest.mark.parametrize(("count", "length"), [(12_000, 1), (200, 60_000)])
def test_a_long_stream_is_read_in_bounded_batches(app, work, count, length):
    @app.task(name="shop.flood", bind=True)
    def flood(self):
        for number in range(count):
            self.output.write([number, "x" * length])

    result = flood.delay()
    work()
    cursor = api._cursor(result.app.outbox, result.id, 0, None)
    batch = app.outbox.store.part(OutputPoller).submit(cursor).result()
    assert not batch.has_ended
    assert batch.pages[-1].end.size < 1_500_000
    assert [number for number, _ in values(app, result, after=7)] == list(range(7, count))


def test_a_cancelled_or_idle_reader_costs_nothing(app, work, say):
    async def give_up(task_id):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(app.outbox.aoutput(task_id)), 0.3)

    result = say.delay(1, 2)
    asyncio.run(give_up(result.id))
    wait_until(lambda: not is_polling())
    work()
    idle = app.outbox.output(result.id)
    next(idle)
    wait_until(lambda: not is_polling())
    assert next(idle).value == 2


def test_a_reader_outlasts_transient_errors_but_not_a_refusal(app, work, say, monkeypatch):
    original = MongoOutputReads.tasks
    errors = [TransientError("failover"), AccessDeniedError("no role")]

    def tasks(reads, task_ids):
        if errors:
            raise errors.pop()
        return original(reads, task_ids)

    result = say.delay("kept")
    work()
    monkeypatch.setattr(MongoOutputReads, "tasks", tasks)
    with pytest.raises(AccessDeniedError):
        values(app, result)
    assert values(app, result) == ["kept"]


@pytest.mark.parametrize(("gap_s", "warnings"), [(10, 1), (0, 2)])
def test_a_waiting_reader_repeats_its_warning(app, work, say, monkeypatch, caplog, gap_s, warnings):
    original = MongoOutputReads.tasks
    errors = [TransientError("down")] * 2

    def tasks(reads, task_ids):
        if errors:
            raise errors.pop()
        return original(reads, task_ids)

    result = say.delay("kept")
    work()
    monkeypatch.setattr("outbox_core.tasks.output.polling._WARNING_GAP_S", gap_s)
    monkeypatch.setattr(MongoOutputReads, "tasks", tasks)
    assert values(app, result) == ["kept"]
    assert caplog.text.count("output cannot be read") == warnings


def test_a_reader_continues_after_its_outbox_is_closed(app, work, say):
    result = say.delay("kept")
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(values, app, result)
        wait_until(is_polling)
        app.outbox.close()
        work()
        assert reading.result(20) == ["kept"]


def test_an_unknown_id_is_awaited_for_a_while_and_for_as_long_as_the_relay_has_it(app, work, say, monkeypatch):
    monkeypatch.setattr(api, "UNKNOWN_S", 0.2)
    with pytest.raises(EffectNotFoundError):
        list(app.outbox.output("late"))

    def relay(_outbox, _texts):
        say.apply_async(["relayed"], task_id="late")
        work()
        return False  # The row was relayed between the reader's last round and this question.

    monkeypatch.setattr(type(app.outbox), "_rows_wait", relay)
    assert [item.value for item in app.outbox.output("late")] == ["relayed"]


def test_the_id_of_a_merged_call_reads_the_task_that_runs_for_it(app, work, say):
    result = say.delay("shared")
    work()
    app.outbox.store.part(MongoResults).put(receipt_key("merged"), f"default|#task|{result.id}", None)
    assert values(app, app.AsyncResult("merged")) == ["shared"]
    with pytest.raises(EffectNotFoundError):
        app.outbox.output_page("merged", tenant="other")
