"""The `follow_events` block: its arguments, its threads, `async with`, and the test kit."""

import asyncio
import threading
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest
from celery import Celery

from outbox_core import InvalidInputError, Match, Outbox, TransientError, install
from outbox_core.events.store.feed import MongoEventFeed
from outbox_core.testing import OutboxTest
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("E69")


@pytest.fixture
def local():
    with closing(Outbox.local(bots=[])) as outbox:
        yield outbox


def test_in_the_kit_a_follower_gets_what_a_task_gets_when_the_test_drains():
    app = Celery(set_as_current=False)
    outbox = install(app, durable="*")
    ran, followed = [], []

    @app.task(name="first", on=Match(types=["first"]), shared=False)
    def first(event):
        ran.append(event)
        outbox.publish("second")

    with OutboxTest(app=app) as kit:
        with outbox.follow_events(Match(), followed.append):
            kit.publish("first", {"n": 1}, subject=7)
            assert followed == []
            kit.drain_and_run_all()
        kit.publish("after")
        kit.drain_and_run_all()
    assert followed[:1] == ran
    assert [(event.tenant, event["type"]) for event in followed] == [("test", "first"), ("test", "second")]


def test_each_block_begins_at_its_own_time_and_gets_its_own_copy():
    kit = OutboxTest(bots=[])
    cleared, seen = [], []
    with kit.outbox.follow_events(Match(), lambda event: cleared.append(event["data"].pop("n")), tenant="test"):
        kit.publish("page", {"n": 1})
        kit.publish("page", {"n": 2}, tenant="other")
        with kit.outbox.follow_events(Match(), lambda event: seen.append(event["data"]["n"])):
            kit.publish("page", {"n": 3})
            kit.publish("page", {"n": 4}, tenant="other")
            kit.drain_and_run_all()
    assert (cleared, sorted(seen)) == ([1, 3], [3, 4])


def test_an_exception_is_followed_by_on_gap_until_that_succeeds():
    kit = OutboxTest(bots=[])
    calls = Mock()
    calls.handler.side_effect = [ZeroDivisionError, None]
    calls.on_gap.side_effect = [KeyError, None]
    with kit.outbox.follow_events(Match(), calls.handler, on_gap=calls.on_gap):
        kit.publish("a")
        kit.publish("b")
        with pytest.raises(ZeroDivisionError):
            kit.drain_and_run_all()
        kit.drain_and_run_all()
    assert [name for name, *_ in calls.mock_calls] == ["handler", "on_gap", "handler", "on_gap"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"match": "page.saved"}, "must be a Match"),
        ({"handler": None}, "handler must be a function"),
        ({"handler": lambda _: (yield)}, "generator"),
        ({"handler": asyncio.sleep}, "async with"),
        ({"on_gap": 1}, "on_gap must be a function"),
        ({"tenant": ""}, "tenant"),
    ],
)
def test_a_bad_argument_is_refused(local, given, message):
    arguments = {"match": Match(), "handler": print, **given}
    with pytest.raises(InvalidInputError, match=message), local.follow_events(**arguments):
        pass


def test_a_blocked_or_exiting_handler_does_not_hold_up_another(local):
    release = threading.Event()
    slow, quick = [], []
    with ExitStack() as stack:
        for handler in (
            lambda event: release.wait() and slow.append(event),
            Mock(side_effect=SystemExit),
            quick.append,
        ):
            stack.enter_context(local.follow_events(Match(), handler))
        stack.callback(release.set)
        local.publish("a")
        wait_until(lambda: len(quick) == 1)
        local.publish("b")
        wait_until(lambda: len(quick) == 2)
        release.set()
        wait_until(lambda: slow == quick)


@pytest.mark.long
def test_a_follower_is_told_during_an_outage_and_misses_nothing(local, monkeypatch):
    seen = []
    gap = threading.Event()
    with local.follow_events(Match(), seen.append, on_gap=gap.set):
        with monkeypatch.context() as patch:
            patch.setattr(local.store.part(MongoEventFeed), "entries", Mock(side_effect=TransientError("down")))
            local.publish("a")
            assert gap.wait(30)
        wait_until(lambda: seen)


def test_coroutines_run_in_the_callers_loop_and_are_cancelled_with_the_block(local):
    async def scenario():
        calls = asyncio.Queue()

        async def handler(event):
            await calls.put(event["type"])
            if event["type"] == "fails":
                raise asyncio.CancelledError
            await asyncio.Event().wait()

        async with local.follow_events(Match(), handler, on_gap=lambda: calls.put("gap")), asyncio.timeout(30):
            local.publish("fails")
            local.publish("hangs")
            assert [await calls.get() for _ in range(3)] == ["fails", "gap", "hangs"]
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(scenario())


def test_in_the_kit_a_coroutine_runs_at_the_next_await_or_at_the_end_of_the_block():
    async def scenario():
        kit = OutboxTest(bots=[])
        seen = asyncio.Queue()
        async with kit.outbox.follow_events(Match(), seen.put):
            for earlier in range(3):
                await asyncio.sleep(0)
                assert seen.qsize() == earlier
                kit.publish("a")
                kit.drain_and_run_all()
        assert seen.qsize() == 3

    asyncio.run(scenario())


def test_in_the_kit_an_async_block_raises_the_exception_of_its_handler():
    async def scenario():
        kit = OutboxTest(bots=[])
        async with kit.outbox.follow_events(Match(), lambda event: event["misspelt"]):
            kit.publish("a")
            kit.drain_and_run_all()

    with pytest.raises(KeyError, match="misspelt"):
        asyncio.run(scenario())
