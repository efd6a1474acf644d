"""Run by Django's test runner and by pytest-django, in a process of their own."""

from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module

import jobs
import pytest
from asgiref.sync import async_to_sync
from celery import chain, chord, group
from celery.exceptions import Ignore
from config.celery import app
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings
from jobs import broken, counting, echo, note, seen
from orders.models import Order

from outbox_core import DurableTask, InvalidInputError, OutboxWarning, install
from outbox_core.testing import OutboxTest

FRAMEWORK = jobs.task.__module__.removesuffix(".base")
signals = import_module(f"{FRAMEWORK}.signals")
DoesNotExist = import_module(f"{FRAMEWORK}.exceptions").TaskResultDoesNotExist


@contextmanager
def failing_check(check_id):
    with pytest.warns(OutboxWarning, match=check_id):
        yield


@contextmanager
def rolled_back():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def rows():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM outbox.calls")
        return cursor.fetchone()[0]


def book(divisor):
    note.delay(divisor)
    return 6 // divisor


@app.task(bind=True, base=DurableTask)
def pay(self):
    with pytest.raises(InvalidInputError, match="needs a PostgreSQL transaction"):
        app.outbox.run_once("book", book, 1)
    with transaction.atomic():
        with pytest.raises(ZeroDivisionError):
            app.outbox.run_once("refund", book, 0)
        booked = app.outbox.run_once("book", book, 2)
    return booked if self.request.retries else self.retry(countdown=0)


class WithKit:
    def setUp(self):
        seen.clear()
        self.kit = self.enterContext(OutboxTest(app=app))

    def ran(self):
        self.kit.run_to_the_end()
        return seen

    def test_the_connection_can_be_passed_as_the_session(self):
        for block, value in ((rolled_back, "undone"), (transaction.atomic, "kept")):
            with block():
                note.apply_async([value], session=connection)
                with app.outbox.using(transaction.get_connection()):
                    note.delay(value)
                    group(note.s(value)).delay()
                    app.outbox.publish("noted", {"value": value})
        assert self.ran() == ["kept"] * 3
        assert [event.data for event in self.kit.events("noted")] == [{"value": "kept"}]

    def test_adelay_under_async_to_sync_does_not_join_the_block(self):
        with failing_check("call-outside-transaction"), rolled_back():
            async_to_sync(note.adelay)("kept")
        assert self.ran() == ["kept"]

    def test_run_once_commits_once(self):
        result = pay.delay()
        assert self.ran() == [2]
        assert result.get(1) == 3

    def test_an_event_shares_the_fate_of_its_transaction(self):
        with rolled_back():
            app.outbox.publish("undone")
        with transaction.atomic():
            app.outbox.publish("kept")
        assert [event.attributes.type for event in self.kit.events(tenant="default")] == ["kept"]

    def test_a_call_outside_the_transaction_survives_its_rollback(self):
        with rolled_back():
            note.delay("lost")
            with app.outbox.outside_transaction():
                note.delay("kept")
        assert self.ran() == ["kept"]

    def test_waiting_for_an_uncommitted_call_raises(self):
        with transaction.atomic():
            result = note.delay(1)
            with pytest.raises(InvalidInputError, match="before the transaction that called it commits"):
                result.get(5)
            with rolled_back():
                note.delay(2)
            with pytest.raises(InvalidInputError, match="before the transaction that called it commits"):
                result.get(5)
        self.kit.run_to_the_end()
        with transaction.atomic():
            assert result.get(5) == 1

    def test_a_step_may_open_a_block_but_not_be_inside_one(self):
        for inside in (False, True):
            jobs.booking.delay(inside)
        assert self.ran() == [False]
        self.kit.assert_dead(jobs.booking.name, says="inside a transaction")

    def test_only_committed_calls_run(self):
        note.delay("outside")
        with transaction.atomic():
            note.delay("outer")
            with rolled_back():
                note.delay("inner")
                app.send_task("orders.note", ["sent"])
                chain(note.s("first"), note.s()).delay()
                note.delay_on_commit("on commit")
            self.kit.drain_and_run_all()
            assert seen == ["outside"]
        assert self.ran() == ["outside", "outer"]

    def test_a_batch_follows_savepoints(self):
        with transaction.atomic(), app.outbox.batch():
            note.delay("before")
            with rolled_back():
                note.delay("inner")
            note.delay("after")
        assert sorted(self.ran()) == ["after", "before"]

    def test_a_chord(self):
        with transaction.atomic():
            result = chord([note.s(1), note.s(2)], note.s()).delay()
        self.ran()
        assert result.get() == [1, 2]

    def test_delay_on_commit_is_written_in_the_transaction(self):
        before = rows()
        with transaction.atomic():
            note.delay_on_commit("inside")
            assert rows() == before + 1
        note.apply_async_on_commit(["outside"])
        assert sorted(self.ran()) == ["inside", "outside"]

    def test_signals(self):
        with transaction.atomic():
            result = jobs.waiting.delay()
        with rolled_back():
            app.outbox.signal(result.id, "go", "undone")
        app.outbox.signal(result.id, "go", "sent")
        assert self.ran() == ["sent"]

    def test_an_ordinary_task_is_published_at_once(self):
        with failing_check("ordinary-call-in-transaction"), rolled_back():
            jobs.ordinary.delay()
        with app.connection_for_read() as broker:
            assert broker.default_channel.queue_purge("celery") == 1

    def test_a_retry_survives_the_rollback_that_it_causes(self):
        (jobs.flaky.s() | note.s()).delay()
        assert sorted(self.ran()) == ["done", "try 1"]

    def test_a_replacement_survives_the_rollback_that_it_causes(self):
        jobs.replaced.delay()
        assert self.ran() == ["replacement"]

    def test_an_ordinary_tasks_replacement_survives_too(self):
        jobs.ordinary_replaced.push_request(id="ordinary-1", called_directly=False, delivery_info={})
        self.addCleanup(jobs.ordinary_replaced.pop_request)
        with pytest.raises(Ignore):
            jobs.ordinary_replaced.run()
        assert self.ran() == ["replacement"]

    def test_a_steps_child_survives_the_suspension(self):
        jobs.parent.delay()
        assert self.ran() == ["child", "parent"]

    def test_error_links_and_handlers_of_a_task_that_raises_in_a_block(self):
        jobs.failing.apply_async(link_error=note.si("linked"))
        assert sorted(self.ran()) == ["handled", "linked"]

    def test_eager_tasks_run_at_once_or_on_commit(self):
        self.addCleanup(app.conf.update, CELERY_TASK_ALWAYS_EAGER=False)
        app.conf.update(CELERY_TASK_ALWAYS_EAGER=True)
        with rolled_back():
            note.delay("now")
            note.delay_on_commit("never")
            assert echo.enqueue(1).return_value == [1, None]
            assert broken.enqueue().errors[0].exception_class is ValueError
        assert self.ran() == ["now", 1]

    def test_a_django_task_joins_the_transaction_and_has_a_result(self):
        with rolled_back():
            undone = echo.enqueue("undone")
        with transaction.atomic():
            result = echo.using(queue_name="mail", priority=5).enqueue("kept", other=2)
            result.refresh()
        assert result.status == "READY"
        assert self.ran() == ["kept"]
        found = echo.get_result(result.id)
        assert (found.return_value, found.args, found.attempts) == (["kept", 2], ["kept"], 1)
        assert (found.task.queue_name, found.task.priority) == ("mail", 5)
        assert found.started_at <= found.finished_at
        assert self.kit.effect().bot_id == "jobs.echo"
        for unknown in (undone.id, note.delay(1).id, "not an id"):
            with pytest.raises(DoesNotExist):
                echo.get_result(unknown)

    def test_priority_and_run_after(self):
        with transaction.atomic():
            echo.using(run_after=self.kit.now + timedelta(hours=1), priority=100).enqueue("later")
            for priority in (-100, 0, 100):
                echo.using(priority=priority).enqueue(priority)
        self.kit.drain_and_run_all()
        assert seen == [100, 0, -100]
        assert self.ran()[-1] == "later"

    def test_a_failure_and_the_frameworks_signals(self):
        statuses = []

        def receiver(task_result, **_):
            statuses.append(task_result.status)

        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(receiver)
            self.addCleanup(signal.disconnect, receiver)
        result = broken.enqueue()
        self.ran()
        result.refresh()
        assert statuses == ["READY", "RUNNING", "FAILED"]
        assert (result.status, result.attempts, result.errors[0].exception_class) == ("FAILED", 1, ValueError)
        assert "ValueError: no" in result.errors[0].traceback

    def test_an_async_task_with_a_context(self):
        Order.objects.create(quantity=1)
        result = counting.enqueue()
        self.ran()
        result.refresh()
        assert result.return_value == [1, result.id, 1]


class InTestCase(WithKit, TestCase):
    pass


class InTransactionTestCase(WithKit, TransactionTestCase):
    pass


class WithoutKit(TestCase):
    def test_calls_stay_in_the_test_database(self):
        before = rows()
        note.delay(1)
        with transaction.atomic():
            result = echo.enqueue(2)
        result.refresh()
        assert (rows(), result.status) == (before + 2, "READY")

    async def test_async_calls(self):
        assert (await note.adelay(1)).id
        result = await echo.aenqueue(2)
        assert (await echo.aget_result(result.id)).args == [2]

    def test_settings_follow_the_test_database_and_overrides(self):
        assert "dbname=test_" in app.outbox.settings.postgres_url.get_secret_value()
        with override_settings(OUTBOX_MONGO_DB="other"):
            assert app.outbox.settings.mongo_db == "other"
        assert app.outbox.settings.mongo_db != "other"


class RunOnce(TransactionTestCase):
    def outcome(self, function):
        task = app.task(function, base=DurableTask, name=self.id(), shared=False)
        with OutboxTest(app=app) as kit:
            result = task.delay()
            kit.run_to_the_end()
            return result.get(1)

    def test_on_commit_runs_only_for_the_commit(self):
        hooks = []

        def confirm(divisor):
            transaction.on_commit(lambda: hooks.append(divisor))
            return 6 // divisor

        def pay():
            with transaction.atomic():
                with pytest.raises(ZeroDivisionError):
                    app.outbox.run_once("refund", confirm, 0)
                app.outbox.run_once("book", confirm, 2)
                hooks.append("written")

        self.outcome(pay)
        assert hooks == ["written", 2]

    def test_a_model_can_be_loaded_again_but_not_changed(self):
        def save(order):
            with transaction.atomic():
                app.outbox.run_once("save", order.save)

        def pay():
            order = Order(email="ada@example.com", quantity=1)
            save(order)
            save(order)
            save(Order.objects.get())
            order.quantity = 2
            for other in (order, Order.objects.create(quantity=1), Order(quantity=1)):
                with pytest.raises(InvalidInputError):
                    save(other)
                seen.append("refused")

        seen.clear()
        install(app, allow=f"run-once-repeated:{self.id()}")
        with pytest.raises(InvalidInputError, match="its own name"):
            self.outcome(pay)
        assert seen == ["refused"] * 3
