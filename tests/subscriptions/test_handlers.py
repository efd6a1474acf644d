"""Ordinary user code on both stores: isolation between runs, results, exceptions and tracebacks."""

import asyncio
import functools
import signal
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
from celery.result import AsyncResult
from click.testing import CliRunner

from outbox_core import DefinitiveError, InvalidInputError, Observer, Outbox, RetryLater, bot, observer
from outbox_core.boards.api import Boards
from outbox_core.cli import outbox as cli
from outbox_core.common.limits import MAX_TRACEBACK_CHARS
from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import ConfigurationError
from outbox_core.events.append import append_events
from outbox_core.events.store.log import MongoEventLog
from outbox_core.observers.consumers import Start
from outbox_core.observers.poll import observe_lifecycle
from outbox_core.subscriptions.bots import Bot, registry
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.examples import new_event, subscription
from tests.harness.surroundings import as_observed
from tests.waiting import wait_until


def run_effects(harness, runtime):
    drain_tenant(harness.acme, runtime)
    run_slice(harness.acme, runtime)
    return harness.raw("trigger_effects")


def run_once(harness, function, kind="bot"):
    """Run `function` as one kind of handler and return its effect."""
    bot = Bot(bot_id="bot", function=function, transactional=kind == "transactional")
    runtime = harness.runtime({"bot": bot}, projectors={"page": function})
    if kind == "projector":
        boards = board_with_card(harness, runtime)
        boards.bind("b", "page", "target")
        boards.move_card("c", "done")
    else:
        add_subscription(harness.acme, subscription())
        append_events(harness.acme, runtime, [new_event("a")])
    (row,) = run_effects(harness, runtime)
    return row


def board_with_card(harness, runtime):
    boards = Boards(harness.acme, runtime)
    boards.create_board("b", ["todo", "done"])
    boards.create_card("b", "title", card_id="c")
    return boards


def raising(error):
    def handler(_):
        raise error

    return handler


async def coroutine(_):
    pass


def generator(_):
    yield


async def async_generator(_):
    yield


class AsyncCallable:
    async def __call__(self, _):
        pass


class Unprintable:
    def __repr__(self):
        raise RuntimeError


KINDS = pytest.mark.parametrize("kind", ["bot", "transactional", "projector"])


@pytest.mark.promise("E48")
@pytest.mark.parametrize("transactional", [False, True])
def test_each_run_gets_its_own_arguments_and_result(harness, transactional):
    seen, shared_result = [], []

    def mail(run, to, order):
        seen.append((to[:], order["data"]["items"][:], run.event.data["items"][:]))
        to.append("customer")
        order["data"]["items"].clear()
        run.event.data["items"].clear()
        shared_result.append(1)
        return shared_result

    runtime = harness.runtime({"bot": Bot(bot_id="bot", function=mail, transactional=transactional)})
    for name in ("one", "two"):
        add_subscription(harness.acme, replace(subscription(name), vars={"to": ["office"]}, args_var="order"))
    append_events(harness.acme, runtime, [replace(new_event(name), data={"items": ["pen"]}) for name in "ab"])
    run_effects(harness, runtime)
    assert seen == [(["office"], ["pen"], ["pen"])] * 4
    assert [run["args"] for run in harness.raw("runs")] == [{"to": ["office"]}] * 4
    assert sorted(len(run["result"]) for run in harness.raw("runs")) == [1, 2, 3, 4]


@pytest.mark.promise("E48")
def test_a_projector_does_not_change_the_event_of_a_bot_in_local_mode():
    titles = []

    def take_title(given):
        titles.append(given.event.data.pop("title"))

    outbox = Outbox.local(bots={"bot": take_title}, projectors={"page": take_title})
    outbox.subscribe("acme", "moves", "bot", actions=["moved"])
    boards = outbox.boards("acme")
    boards.create_board("b", ["todo", "done"])
    boards.bind("b", "page", "target")
    boards.create_card("b", "title", card_id="c")
    boards.move_card("c", "done")
    assert titles == ["title", "title"]


@pytest.mark.promise("E49")
@KINDS
@pytest.mark.parametrize("error_type", [KeyError, SystemExit, asyncio.CancelledError, GeneratorExit])
def test_any_exception_is_a_failed_attempt_with_a_traceback(harness, caplog, kind, error_type):
    error = error_type("email")
    row = run_once(harness, raising(error), kind)
    assert (row["state"], row["attempts"], row["error_class"]) == ("pending", 1, error_type.__name__)
    assert "in handler\n    raise error" in row["traceback"]
    assert [record.exc_info[1] for record in caplog.records if record.levelname == "ERROR"] == [error]


@KINDS
def test_retry_later_is_not_logged_as_a_failure(twin, caplog, kind):
    assert "traceback" not in run_once(twin, raising(RetryLater(timedelta(hours=1))), kind)
    assert not caplog.records


@pytest.mark.promise("E49")
@pytest.mark.parametrize("handler", [lambda _number, _frame: sys.exit(0), lambda *_: sys.exit(0)])
def test_an_exit_from_a_signal_handler_stops_the_process(twin, handler):
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit):
            run_once(twin, lambda _: signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert [(row["state"], row["attempts"]) for row in twin.raw("trigger_effects")] == [("claimed", 0)]


def test_a_stored_traceback_is_bounded_and_redacted(harness):
    errors = [ValueError("redis://me:hunter2@host \ud800" + "x" * 50_000) for _ in range(9)]
    for error, cause in pairwise(errors):
        error.__cause__ = cause
    traceback = run_once(harness, raising(errors[0]))["traceback"]
    assert len(traceback) == MAX_TRACEBACK_CHARS
    assert "raise error\nValueError: redis://***@host" in traceback
    assert "hunter2" not in traceback


def test_commands_show_the_traceback(named_outbox, monkeypatch):
    monkeypatch.setitem(registry._handlers, "mail", Bot(bot_id="mail", function=raising(DefinitiveError("\x1b[2J"))))
    named_outbox.subscribe("acme", "s", "mail")
    named_outbox.append("acme", type="order", event_id="order:17")
    named_outbox.drain_tenant("acme")
    wait_until(lambda: named_outbox.run_slice("acme").settled)
    for command in (
        "effects show --tenant acme acme|order:17|s",
        "dead show acme|order:17|s",
        "explain --tenant acme event order:17",
        "explain --tenant acme run acme|order:17|s",
    ):
        output = CliRunner().invoke(cli, command, color=True).output
        assert "in handler\n" in output, command
        assert "\x1b" not in output
        assert "in handler" in CliRunner().invoke(cli, f"{command} --json").output


@pytest.mark.parametrize("kind", ["bot", "transactional"])
@pytest.mark.parametrize(
    ("make", "stored"),
    [
        (lambda: {"at": datetime(2026, 1, 2, tzinfo=UTC)}, {"at": "2026-01-02T00:00:00+00:00"}),
        (lambda: {1: {2}, "n": float("nan"), "ok": True}, {"1": "{2}", "n": "nan", "ok": True}),
        (lambda: AsyncResult("id-1"), "<AsyncResult: id-1>"),
        (Unprintable, "<Unprintable>"),
    ],
)
def test_a_bot_that_returns_any_value_is_done(harness, kind, make, stored):
    assert run_once(harness, lambda _: make(), kind)["state"] == "done"
    assert harness.raw("runs")[0]["result"] == stored


@KINDS
@pytest.mark.parametrize("lazy", [coroutine, generator, async_generator, lambda run: enumerate(generator(run))])
def test_returning_work_that_never_ran_is_not_done(twin, kind, lazy):
    row = run_once(twin, lazy, kind)
    if (lazy, kind) == (coroutine, "bot"):  # Only this one is awaited.
        assert row["state"] == "done"
        return
    assert row["state"] == "failed"
    assert "never ran" in row["last_error"]


@pytest.mark.promise("L10")
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize(
    ("function", "name"), [(lambda _: sys.exit("private"), "SystemExit"), (coroutine, "DefinitiveError")]
)
def test_an_observer_that_exits_or_never_runs_fails(harness, caplog, transactional, function, name):
    runtime = harness.runtime()
    board_with_card(harness, runtime).delete_card("c")
    as_observed(harness.acme).consumers.register("cache", Start.BEGINNING, "test")
    failing = Observer(consumer_id="cache", function=function, start=Start.BEGINNING, transactional=transactional)
    for _ in range(10):
        assert observe_lifecycle(as_observed(harness.acme), runtime, failing).failed == 1
        harness.advance(timedelta(minutes=20))
    (letter,) = as_observed(harness.acme).consumers.letters()
    assert letter.failure_class == name
    assert ", line " in letter.traceback
    assert "private" not in letter.traceback
    assert [record.exc_info[0].__name__ for record in caplog.records if record.levelname == "ERROR"] == [name] * 10


@pytest.mark.parametrize("lazy", [coroutine, generator, async_generator, functools.partial(coroutine), AsyncCallable()])
def test_callbacks_that_would_never_run_are_refused(lazy):
    outbox = Outbox.local(bots={})
    for call in (
        lambda: outbox.run_in_transaction("acme", lazy),
        lambda: outbox.run_in_transaction("acme", lambda tx: tx.append(type="order") and lazy(tx)),
        lambda: outbox.listen(lazy),
        lambda: outbox.audit("acme", tell=lazy),
        lambda: outbox.repair("acme", by="me", why="test", tell=lazy),
        lambda: outbox.dead_letters().replay(by="me", why="test", progress=lazy),
        lambda: outbox.dead_letters().discard(by="me", why="test", stopping=lazy),
        lambda: Outbox.from_settings(notice=lazy),
        lambda: Outbox.from_settings(sink=lazy),
        lambda: Outbox.from_settings(stopping=lazy),
    ):
        with pytest.raises(InvalidInputError, match=r"asyncio\.run"):
            call()
    for call in (
        lambda: bot("bot", transactional=True)(lazy),
        lambda: Outbox.local(bots={"bot": async_generator}),
        lambda: Outbox.local(projectors={"page": lazy}),
        lambda: observer("cache", start="latest", reconcile=lazy)(lambda _: None),
    ):
        with pytest.raises(ConfigurationError, match=r"asyncio\.run"):
            call()
    assert outbox.tenant("acme").part(MongoEventLog).head().last_seq == 0
