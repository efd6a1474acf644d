"""The cases for PostgreSQL, and some more, on a database without a table of calls."""

import cases
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from cases import rolled_back
from celery import group
from config.celery import app
from django.db import connections, transaction
from django.test import TestCase, TransactionTestCase
from jobs import note
from kombu.exceptions import EncodeError

from outbox_core import InvalidInputError


class WithKit(cases.WithKit):
    databases = "__all__"
    test_delay_on_commit_is_written_in_the_transaction = None
    test_run_once_commits_once = None

    def test_run_once_is_refused(self):
        with transaction.atomic(), pytest.raises(InvalidInputError, match="needs a PostgreSQL transaction"):
            app.outbox.run_once("book", pytest.fail)

    def test_calls_keep_their_order_and_their_arguments(self):
        values = []
        with transaction.atomic():
            for call in (note.delay, note.delay_on_commit, note.delay):
                call(values)
                values.append(1)
        assert self.ran() == [[], [1], [1, 1]]

    def test_a_bad_call_raises_at_once(self):
        with transaction.atomic():
            with pytest.raises((EncodeError, InvalidInputError)):
                note.delay(object())
            with pytest.raises(InvalidInputError, match="cannot join a SQL transaction"):
                app.outbox.unschedule_task("nightly")

    def test_unique_calls_are_merged_within_a_tenant(self):
        with transaction.atomic():
            results = [note.apply_async([tenant], unique_key="key", tenant=tenant) for tenant in "aab"]
        assert sorted(self.ran()) == ["a", "b"]
        assert [result.get(5) for result in results] == ["a", "a", "b"]

    def test_a_group_that_needs_several_writes(self):
        with transaction.atomic():
            group(note.s(number) for number in range(101)).delay()
        assert sorted(self.ran()) == list(range(101))

    def test_a_refused_signal_is_kept_as_a_failed_task_and_later_calls_run(self):
        with transaction.atomic():
            app.outbox.signal("unknown", "go")
            note.delay("later")
        assert self.ran() == ["later"]
        self.kit.assert_dead("outbox.relay", says="unknown")

    def test_a_block_on_another_database_is_not_joined(self):
        with cases.failing_check("call-outside-transaction"), transaction.atomic("other"):
            note.delay("kept")
            transaction.set_rollback(True, "other")
        assert self.ran() == ["kept"]

    def test_an_async_view_joins_through_sync_to_async(self):
        async def view(value):
            await sync_to_async(note.delay)(value)

        with rolled_back():
            async_to_sync(view)("undone")
        with transaction.atomic():
            async_to_sync(view)("kept")
        assert self.ran() == ["kept"]


class InTestCase(WithKit, TestCase):
    def test_captured_callbacks_do_not_repeat_a_call(self):
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            note.delay(1)
        assert self.ran() == [1]


class InTransactionTestCase(WithKit, TransactionTestCase):
    def test_a_connection_that_cannot_be_joined_is_refused(self):
        with pytest.raises(InvalidInputError, match="outside a transaction"):
            note.apply_async([1], session=connections["default"])
        with transaction.atomic("other"), pytest.raises(InvalidInputError, match="not 'other'"):
            note.apply_async([1], session=connections["other"])

    def test_a_block_without_autocommit_is_refused(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, autocommit=True)
        self.addCleanup(transaction.rollback)
        with transaction.atomic(), pytest.raises(InvalidInputError, match="need autocommit"):
            note.delay(1)


class WithoutKit(TransactionTestCase):
    def test_calls_are_accepted(self):
        assert note.delay(1).id
        with transaction.atomic():
            assert note.delay(2).id
