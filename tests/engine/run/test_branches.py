"""What an async task has started, when its run fails."""

import asyncio
import threading
import time

import pytest
from pymongo import AsyncMongoClient

from outbox_core.engine.run.branches import _warn_of_survivor, current_branches
from outbox_core.engine.run.event_loop import run_coroutine

pytestmark = pytest.mark.promise("T22")


async def refuse():
    await asyncio.sleep(0.02)
    raise OSError


@pytest.mark.parametrize("start", [lambda branch: branch, asyncio.create_task, asyncio.gather])
def test_the_other_branches_and_their_threads_end_before_the_run(start):
    ended = []
    has_started = threading.Event()

    def charge():
        has_started.set()
        time.sleep(0.2)
        ended.append("thread")

    async def refuse_meanwhile():
        await asyncio.to_thread(has_started.wait, 30)
        raise OSError

    async def pay():
        try:
            await asyncio.to_thread(charge)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)
            ended.append("branch")

    async def body():
        await asyncio.gather(start(pay()), refuse_meanwhile())

    with pytest.raises(OSError, match=r"^$"):
        run_coroutine(body())
    assert sorted(ended) == ["branch", "thread"]


def test_the_tasks_of_a_shared_client_continue(caplog):
    closing = asyncio.Event()
    started = []

    async def keep_alive(token):
        return await asyncio.gather(closing.wait(), token)

    async def body():
        token = asyncio.create_task(closing.wait())
        started.append(asyncio.create_task(keep_alive(token)))
        await asyncio.gather(token, refuse())

    async def close():
        closing.set()
        return await started[0]

    with pytest.raises(OSError, match=r"^$"):
        run_coroutine(body())
    assert run_coroutine(close()) == [True, True]
    assert "keep_alive continues after the run" in caplog.text


def test_a_step_in_progress_finishes_and_the_rest_of_its_branch_is_cancelled(app, kit):
    done = []

    async def charge():
        await asyncio.sleep(0.1)
        done.append("charged")

    @app.task(name="pay", bind=True, autoretry_for=(OSError,))
    async def pay(self):
        async def branch():
            await asyncio.wait_for(self.step.run("charge", charge), 30)
            await asyncio.sleep(0 if self.request.retries else 30)
            done.append("mailed")

        await asyncio.gather(branch(), asyncio.sleep(0) if self.request.retries else refuse())

    result = pay.delay()
    kit.run_to_the_end()
    assert (result.state, done) == ("SUCCESS", ["charged", "mailed"])


@pytest.mark.parametrize("iterations", range(4))
def test_a_branch_is_cancelled_even_if_its_step_ends_just_before_the_check(iterations):
    done = []

    async def charge():
        with current_branches.get().step():
            await asyncio.sleep(0.1)
            time.sleep(0.02)  # noqa: ASYNC251 - the next check of the branches becomes due
            for _ in range(iterations):
                await asyncio.sleep(0)

    async def branch():
        await asyncio.wait_for(charge(), 30)
        await asyncio.sleep(5)
        done.append("mailed")

    async def body():
        await asyncio.gather(branch(), refuse())

    with pytest.raises(OSError):  # noqa: PT011 - it has no message
        run_coroutine(body())
    assert done == []


@pytest.mark.parametrize("in_group", [False, True])
def test_a_wait_is_not_reported_as_a_failure(app, kit, caplog, in_group):
    _warn_of_survivor.cache_clear()
    started = []

    @app.task(name="ship", bind=True)
    async def ship(self):
        started.append(asyncio.create_task(asyncio.Event().wait()))
        if in_group:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.step.sleep("pause", 60))
        else:
            await self.step.sleep("pause", 60)

    async def close():
        return [task.cancel() for task in started]

    ship.delay()
    kit.drain_and_run_all()
    assert (run_coroutine(close()), kit.effect().waits) == ([True], True)
    assert "continues after the run" not in caplog.text


def test_the_monitors_of_a_shared_mongodb_client_are_not_reported(mongo_server, caplog):
    _warn_of_survivor.cache_clear()
    client = AsyncMongoClient(mongo_server.url)

    async def body():
        await client.admin.command("ping")
        await refuse()

    with pytest.raises(OSError, match=r"^$"):
        run_coroutine(body())
    run_coroutine(client.close())
    assert "continues after the run" not in caplog.text
