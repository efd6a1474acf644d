"""A secret argument in a step's name is masked, and the step keeps its identity."""

import asyncio
from unittest.mock import patch

import pytest

from outbox_core import StepTimeoutError, log_context
from outbox_core.workflows.names import StepNames
from tests.harness.workers import report
from tests.tasks.conftest import app, cli, flows, kit, timed, work  # noqa: F401 - fixtures
from tests.workflows.small_pages import pages_of_two_steps

# ruff: noqa: F811 - the fixtures are imported

FIRST, SECOND = "hunter-horse-battery", "hunter-staple-correct"


def earlier_release():
    return patch.object(StepNames, "stored", lambda _self, name: name)


def labels(app, result):
    return [step.label for step in app.outbox.task(result.id).explanation.steps]


def test_the_log_the_metrics_and_the_commands_show_the_masked_name(app, flows, cli):
    @flows.app.task(name="order", bind=True)
    def order(self, token):
        self.step.add_undo(f"charge {token}", flows.value.s())
        step = self.step.run(f"charge {token}", lambda: log_context()["step"])
        self.step.call(f"mail {token}", flows.value.s(step))
        self.step.sleep(f"rest {token}", "1h")

    result = order.delay(FIRST)
    flows.work()
    assert (flows.ran("value"), labels(app, result)) == (["charge ***"], ["charge ***", "mail ***"])
    metrics = cli("metrics", "--once")
    assert 'step="rest ***"' in metrics
    shown = [cli("tasks", "show", result.id), cli("tasks", "list"), repr(app.outbox.workflow(result.id))]
    assert [text for text in (metrics, *shown) if "hunter" in text] == []


def test_parallel_steps_keep_their_own_results_in_another_order_and_in_pages(app, flows):
    charged = []

    @app.task(name="order", bind=True)
    async def order(self, tokens):
        def charge(token):
            return self.step.run(f"charge {token}", lambda: charged.append(token) or token)

        await self.step.run("begin", int)
        order = tokens[::-1] if charged else tokens
        results = dict(zip(order, await asyncio.gather(*map(charge, order)), strict=True))
        await self.step.run("end", int)
        await self.step.wait_for("go")
        return results

    with pages_of_two_steps():
        result = order.delay([FIRST, SECOND])
        flows.work()
        app.outbox.signal(result.id, "go")
        flows.work()
    assert (result.get(), len(charged)) == ({FIRST: FIRST, SECOND: SECOND}, 2)
    assert {"charge ***", "charge *** (2)"} < set(labels(app, result))


def test_a_retry_with_other_secrets_repeats_no_step_and_skips_none(timed):
    done = []

    @timed.app.task(name="order", bind=True)
    def order(self, token):
        self.step.run("upload", done.append, "upload")  # The first secret is a part of this name.
        self.step.run(f"charge {token}", lambda: done.append(token))
        if token != SECOND:
            raise self.retry(args=[SECOND], countdown=0)

    order.delay("upload")
    timed.work()
    assert done == ["upload", "upload", SECOND]


def test_a_replacement_drops_the_undo_that_it_names(timed):
    @timed.app.task(name="order", bind=True)
    def order(self, tokens, *, is_replacement=False):
        if is_replacement:
            self.step.drop_undo(f"charge {tokens[1]}")
            raise ValueError("declined")
        for index, token in enumerate(tokens):
            self.step.add_undo(f"charge {token}", timed.value.s())
            self.step.run(f"charge {token}", int, index)
        self.replace(order.si(tokens, is_replacement=True))

    order.delay([FIRST, SECOND])
    timed.work()
    assert timed.ran("value") == [0]


def test_a_workflow_of_an_earlier_release_continues_with_its_names_and_keys(timed, kit):
    keys = []

    def pay(step):
        keys.append(step.idempotency_key)
        if len(keys) == 1:
            raise OSError

    @timed.app.task(name="order", bind=True, autoretry_for=[OSError], default_retry_delay=60)
    def order(self, token):
        self.step.add_undo(f"charge {token}", timed.value.s())
        self.step.call(f"charge {token}", timed.value.s("card"))
        self.step.wait_for(f"confirm {token}")
        self.step.run(f"pay {token}", lambda: pay(self.step))
        self.step.drop_undo(f"charge {token}")
        return self.step.start(f"mail {token}", timed.value.s("mail")).name

    with earlier_release():
        result = order.delay(FIRST)
        timed.work()
        timed.app.outbox.signal(result.id, f"confirm {FIRST}")
        timed.work()
    kit.run_for("5m")
    assert (result.get(), timed.ran("value"), keys) == (f"mail {FIRST}", ["card", "mail"], [keys[0]] * 2)
    assert labels(timed.app, result)[-2:] == ["pay ***", "mail ***"]


def test_a_step_that_an_earlier_release_has_cancelled_does_not_hold_its_workflow(timed):
    @timed.app.task(name="order", bind=True)
    async def order(self, token):
        began = asyncio.Event()

        async def look():
            began.set()
            await asyncio.Event().wait()

        looking = asyncio.ensure_future(self.step.run(f"look {token}", look))
        await began.wait()
        looking.cancel()
        await asyncio.wait([looking])
        return await self.step.wait_for("go")

    with earlier_release():
        result = order.delay(FIRST)
        timed.work()
    timed.app.outbox.signal(result.id, "go", 7)
    timed.work()
    assert (result.state, result.result) == ("SUCCESS", 7)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_wait_with_a_masked_name_takes_its_own_signal_or_times_out(timed, kit, is_async):
    def order(self, token):
        answer = self.step.wait_for(f"confirm {token}")
        with pytest.raises(StepTimeoutError):
            self.step.wait_for(f"confirm {token}", timeout=60)
        self.step.sleep("rest", 60)
        return answer

    async def async_order(self, token):
        answer = await self.step.wait_for(f"confirm {token}")
        with pytest.raises(StepTimeoutError):
            await self.step.wait_for(f"confirm {token}", timeout=60)
        await self.step.sleep("rest", 60)
        return answer

    result = timed.app.task(name="order", bind=True)(async_order if is_async else order).delay(FIRST)
    for value, name in enumerate(["confirm ***", f"confirm {SECOND}", f"confirm {FIRST}"]):
        timed.work()
        timed.app.outbox.signal(result.id, name, value)
    kit.run_for("5m")
    assert (result.result, labels(timed.app, result)) == (2, ["confirm ***", "confirm *** #2", "rest"])


def test_no_name_is_masked_while_a_worker_of_the_last_release_could_repeat_its_step(app, work):
    order = app.task(name="order", bind=True)(lambda self, token: self.step.run(f"charge {token}", int))
    workers = app.outbox.store.workers
    workers.record(report("old", tasks=("order",)))
    shown = []
    for change in ({"$unset": {"versions": 1}}, {"$set": {"versions": []}}):
        workers._workers.update_one({}, change)
        with patch("outbox_core.engine.store.workers._ANSWER_KEPT_S", 0):
            result = order.delay(FIRST)
            work()
        shown += labels(app, result)
    assert shown == [f"charge {FIRST}", "charge ***"]
