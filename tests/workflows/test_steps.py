"""A step is stored or refused, and a resumed run sees what the first run saw."""

import asyncio
import contextvars
import enum
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import httpx
import pytest
from celery import group

from outbox_core import InvalidInputError
from outbox_core.tasks.values.errors import decode_error, encode_error

pytestmark = pytest.mark.promise("T17")


def in_pool(function, items):
    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(function, items))


@pytest.mark.parametrize("how", ["taken before", "copied context"])
def test_steps_in_threads_are_stored(timed, kit, how):
    def pay_out(self):
        step = self.step
        contexts = {seller: contextvars.copy_context() for seller in "abc"}
        if how == "taken before":
            in_pool(lambda seller: step.run(seller, timed.do, seller), "abc")
        else:
            in_pool(lambda seller: contexts[seller].run(lambda: self.step.run(seller, timed.do, seller)), "abc")
        step.sleep("settle", 1)

    timed.flow(pay_out).delay()
    kit.run_to_the_end()
    assert (sorted(timed.ran("value")), timed.unfinished()) == (["a", "b", "c"], {})


def in_unknown_thread(self, flows):
    in_pool(lambda seller: self.step.run(seller, flows.do, seller), "a")


def same_name_in_threads(self, _flows):
    step = self.step
    in_pool(lambda seller: step.run("pay", str, seller), "ab")


def in_transaction(self, flows):
    flows.app.outbox.run_in_transaction("default", lambda _: self.step.run("pay", flows.do, "a"))


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (in_unknown_thread, "another thread"),
        (same_name_in_threads, "swapped"),
        (in_transaction, "inside a transaction"),
    ],
)
def test_a_step_that_could_be_lost_or_swapped_is_refused(timed, kit, body, says):
    timed._task("bad", lambda self: body(self, timed)).delay()
    timed.work()
    kit.assert_dead("bad", says=says)
    assert timed.runs == []


async def in_branches(self, delays):
    async def one(delay):
        await asyncio.sleep(delay)
        return await self.step.run("send", str, delay)

    return await asyncio.gather(*map(one, delays))


async def gathered_directly(self, delays):
    return await asyncio.gather(*(self.step.run("send", asyncio.sleep, delay, str(delay)) for delay in delays))


async def with_timeouts(self, delays):
    async def one(delay):
        return await self.step.run("send", str, delay)

    return [await asyncio.wait_for(one(delay), 10) for delay in delays]


@pytest.mark.parametrize("body", [in_branches, gathered_directly, with_timeouts])
def test_async_steps_share_a_name_only_in_a_fixed_order(timed, kit, body):
    async def send(self):
        sent = await body(self, [0.05, 0])
        await self.step.sleep("pause", 1)
        return timed.do(sent)

    timed.app.task(name="send", bind=True)(send).delay()
    kit.run_to_the_end()
    kit.assert_dead("send", times=int(body is in_branches), says="swapped")
    assert timed.ran("value") == ([] if body is in_branches else [["0.05", "0"]])


def test_a_steps_calls_do_not_wait_for_the_tasks_batch(timed):
    def send(self):
        with timed.app.outbox.batch():
            child = self.step.run("send", lambda: timed.value.delay("mail").id)
            return timed.app.outbox.effect(timed.effect_id(child))["state"]

    result = timed.flow(send).delay()
    timed.work()
    assert timed.result(result) == "pending"


def resumed(app, error):
    return decode_error(app, "json", encode_error(app, "json", error))


def test_a_caught_http_error_keeps_what_programs_branch_on_and_no_secret(app):
    request = httpx.Request("GET", "http://crm.invalid/7", headers={"Authorization": "Bearer hidden"})
    headers = {"Retry-After": "3", "Set-Cookie": "hidden"}
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(429, headers=headers, json={"code": "slow"}, request=request).raise_for_status()
    assert "hidden" not in encode_error(app, "json", raised.value)
    error = resumed(app, resumed(app, raised.value))
    response = error.response
    assert (response.status_code, response.is_client_error, response.json()) == (429, True, {"code": "slow"})
    assert (response.headers["retry-after"], response.headers.get("Location")) == ("3", None)
    assert (error.request.method, str(error)) == ("GET", str(raised.value))
    for read in (lambda: response.elapsed, lambda: response.headers["Set-Cookie"], lambda: error.request.headers):
        with pytest.raises(InvalidInputError, match="was not kept"):
            read()


class Reason(enum.Enum):
    DECLINED = "declined"


def test_a_caught_error_keeps_tuples_enums_and_its_cause(app):
    error = ValueError((1, 2), {"reason": Reason.DECLINED})
    error.reason = ConnectionRefusedError(111, "refused")
    error.__cause__ = KeyError("card")
    again = resumed(app, error)
    assert again.args == error.args
    assert (type(again.reason), again.reason.errno, again.__cause__.args) == (ConnectionRefusedError, 111, ("card",))


@pytest.mark.parametrize("duration", [-1, -0.5, timedelta(hours=-22)])
def test_a_duration_that_is_over_is_due_now(timed, duration):
    result = timed._task("remind", lambda self: self.step.sleep("day before", duration) or "sent").delay()
    timed.work()
    assert timed.result(result) == "sent"


def test_a_call_takes_chunks(flows):
    def chunks():
        return flows.value.chunks([(1,), (2,), (3,)], 2)

    def call(self):
        return [self.step.call("alone", chunks()), self.step.call("chain", chunks() | flows.total.s())]

    result = flows.flow(call).delay()
    nested = flows._task("nested", lambda self: self.step.call("in", group(flows.value.si(0), chunks()))).delay()
    flows.work()
    assert flows.result(result) == [[[1, 2], [3]]] * 2
    assert flows.result(nested) == [0, [1, 2], [3]]


def test_a_time_limit_cancels_a_step_that_the_task_does_not_await_itself(timed):
    async def hang():
        try:
            await asyncio.sleep(20)
        except asyncio.CancelledError:
            timed.do("cancelled")
            raise

    async def detach(self):
        await asyncio.wait([asyncio.ensure_future(self.step.run("hang", hang))])

    timed.app.task(name="detach", bind=True, time_limit=0.5)(detach).delay()
    timed.work()
    assert (timed.ran("value"), timed.unfinished()) == (["cancelled"], {"failed": 1})
