"""The consumer loop against the application's table."""

from contextlib import suppress
from datetime import timedelta

import psycopg
import pytest

from outbox_core.common.limits import Limits
from tests.observers.postgres.harness import PostgresHarness
from tests.observers.postgres.observing import LISTENERS, catch_up, consumer, record
from tests.waiting import wait_until

pytestmark = [pytest.mark.quick, pytest.mark.promise("L24")]


@pytest.mark.long
def test_only_a_restore_supersedes_a_deletion(pg):
    pg.delete("purged", "microseconds", "restored", "live")
    pg.insert("purged", tenant="other")
    pg.sql("DELETE FROM tasks WHERE id = 'purged' AND tenant_id = 'acme'")
    pg.sql("UPDATE tasks SET deleted_at = CASE WHEN id <> 'live' THEN deleted_at + '1234 us' END")
    with pg.admin.transaction():
        pg.outbox.rows("acme").restore("restored", connection=pg.admin)
    catch_up(consumer(pg.outbox))
    assert pg.seen() == [1, 2, 5]


def roll_back(_outbox, _transaction):
    raise psycopg.Rollback


def ignore_an_error(_outbox, transaction):
    with suppress(psycopg.Error):
        transaction.session.execute("SELECT 1 / 0")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("fault", "error_class"),
    [
        (lambda _, opened: opened.session.execute("SELECT 1 / 0"), "DivisionByZero"),
        (lambda _, opened: opened.session.commit(), "ProgrammingError"),
        (lambda _, opened: opened.append(type="x"), "InvalidInputError"),
        (lambda _, opened: opened.session.execute("INSERT INTO seen (sequence) VALUES (2)"), "DefinitiveError"),
        (lambda outbox, opened: outbox.rows("acme").restore("b", connection=opened.session), "ObserverActedError"),
        (roll_back, "DefinitiveError"),
        (ignore_an_error, "DefinitiveError"),
    ],
)
def test_a_failing_event_is_retried_dead_lettered_and_replayed_exactly_once(pg, fault, error_class):
    pg.sql("ALTER TABLE seen ADD UNIQUE (sequence) INITIALLY DEFERRED")
    pg.delete(*"abc")

    def observe(observation):
        record(observation)
        if observation.event.task_id == "b" and not observation.replayed:
            fault(pg.outbox, observation.transaction)

    one = consumer(pg.outbox, observe)
    for seconds in (1, 5, 30, 300, 900, 900, 900, 900, 900):
        assert (catch_up(one).wait.total_seconds(), pg.seen()) == (seconds, [1])
        pg.sql("UPDATE outbox.consumers SET next_attempt_at = now()")
    catch_up(one)
    assert [(letter.attempts, letter.error_class) for letter in pg.outbox.dead_letters()] == [(10, error_class)]
    assert pg.outbox.dead_letters().replay(by="ann", why="fixed").settled == 1
    catch_up(one)
    assert (pg.seen(), list(pg.outbox.dead_letters())) == ([1, 3, 2], [])


def test_a_poll_that_fails_after_its_deadline_waits_for_the_retry(pg):
    pg.delete(*"ab")
    outbox = pg.open(limits=Limits(slice_time=timedelta(microseconds=1)))
    report = consumer(outbox, lambda observation: ignore_an_error(outbox, observation.transaction)).poll_once()
    assert (report.poll, report.wait, report.more) == ("retrying", timedelta(seconds=1), False)


@pytest.mark.parametrize("fault", ["REVOKE SELECT ON tasks FROM app", "ALTER TABLE tasks RENAME TO t"])
def test_a_problem_with_the_table_uses_no_attempts(pg, fault):
    one = consumer(pg.outbox)
    catch_up(one)
    pg.delete("a")
    pg.sql(fault)
    assert (catch_up(one).poll, pg.outbox.consumers("acme").get("cache").failing) == ("retrying", None)


def test_retention_waits_for_the_slowest_consumer_and_a_late_one_reconciles(pg):
    clock, consumers, live = PostgresHarness(pg, pg.outbox), pg.outbox.consumers("acme"), []
    pg.insert(*range(2_100))
    pg.insert("theirs", tenant="other")
    pg.delete(0, 1)
    clock.advance(timedelta(days=29))
    pg.outbox.prune()
    consumers.register("slow", start="beginning")
    clock.advance(timedelta(days=2))
    pg.outbox.prune()
    assert consumers.state().floor == 1
    consumers.retire("slow")
    clock.advance(timedelta(days=1))
    pg.outbox.prune()
    catch_up(consumer(pg.outbox, reconcile=lambda current: live.extend(current.ids)))
    assert (sorted(map(int, live)), pg.seen(), consumers.get("cache").cursor) == (list(range(2, 2_100)), [], 2)


def test_notifications_wake_a_consumer_even_after_the_listener_is_dropped(pg):
    wait_until(lambda: not pg.sql(f"SELECT 1 {LISTENERS}"))
    rarely = Limits(consumer_poll=timedelta(minutes=5), consumer_idle_cap=timedelta(minutes=5))
    with consumer(pg.open(limits=rarely)):
        wait_until(lambda: pg.sql(f"SELECT pg_terminate_backend(pid, 5000) {LISTENERS}"))
        for count in (1, 2, 3):
            pg.delete(count)
            wait_until(lambda count=count: len(pg.seen()) == count)
    wait_until(lambda: not pg.sql(f"SELECT 1 {LISTENERS}"))


def test_polling_delivers_without_notifications(pg):
    often = Limits(consumer_poll=timedelta(milliseconds=50), consumer_idle_cap=timedelta(milliseconds=50))
    with consumer(pg.open(limits=often, postgres_notify=False)):
        for count in (1, 2):
            pg.delete(count)
            wait_until(lambda count=count: len(pg.seen()) == count)


def test_a_deletion_notifies_after_its_transaction_and_not_in_it(pg):
    woken = []
    pg.stack.callback(pg.outbox.postgres.watch_tenants(woken.append))
    wait_until(lambda: woken == [None])
    pg.insert(1)
    with psycopg.connect(pg.server.url) as connection:
        pg.outbox.rows("acme").delete(1, connection=connection, by="ann", why="test")
        with pytest.raises(psycopg.Error, match="prepared transactions are disabled"):  # NOTIFY has another error.
            connection.execute("PREPARE TRANSACTION 'deletion'")
    pg.delete(2)
    wait_until(lambda: "acme" in woken)
