"""The tasks that run generated releases. They write what they do and see to a ledger, outside the outbox."""

import asyncio
import inspect
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from outbox_core import StepTimeoutError
from tests.workflows.release_plans import WAITS, patches_in


class ServiceError(Exception):
    """The task is retried automatically."""


class FatalError(Exception):
    """The task fails, and an operator retries it."""


@dataclass
class Run:
    """One run of a call. Each of its `events` is a kind and a dict, and a step's `key` is its name and number."""

    call: str
    round: int
    release: int
    at: float
    events: list = field(default_factory=list)

    def note(self, event, **details):
        self.events.append((event, details))

    def has(self, event):
        return any(one == event for one, _ in self.events)


def register(app, driver_of):
    """`driver_of` returns the driver, which chooses the release of each run and the faults of each step."""

    def workflow(self, call, amount, round_):
        with suppress(StopIteration):  # Nothing in it waits.
            _Interpreter(self, driver_of(), call, amount, round_).run().send(None)

    async def async_workflow(self, call, amount, round_):
        await _Interpreter(self, driver_of(), call, amount, round_).run()

    def child(call, round_, key, fails):
        driver = driver_of()
        driver.write("child", call=call, round_=round_, key=tuple(key), fails=fails, at=driver.kit.now.timestamp())
        if fails:
            raise ServiceError

    def follower():
        pass

    def on_success(_task, _result, task_id, *_):
        driver_of().write("succeeded", call=task_id)

    def on_failure(_task, error, task_id, *_):
        driver_of().write("failed", call=task_id, error=error)

    options = {"autoretry_for": (ServiceError,), "default_retry_delay": 20, "max_retries": None}
    options |= {"bind": True, "shared": False, "on_success": on_success, "on_failure": on_failure}
    for function in (workflow, async_workflow):
        app.task(function, name=function.__name__, retry_steps=False, **options)
        app.task(function, name=f"default_{function.__name__}", **options)
    app.task(follower, name="follower", shared=False)
    app.task(child, name="child", shared=False)


async def _awaited(value):
    return await value if inspect.isawaitable(value) else value


class _Interpreter:
    """`turns` are the counters of the enclosing loops. `branches` counts the unfinished branches of a gather."""

    def __init__(self, task, driver, call, amount, round_):
        self.task = task
        self.steps = task.step
        self.driver = driver
        self.amount = amount
        self.record = driver.begin_run(call, round_)
        self.note = self.record.note
        self.numbers = Counter()
        self.branches = 0
        self.in_gather = False

    async def run(self):
        plan, record = self.driver.plan, self.record
        await self.block(plan.releases[record.release], ())
        is_replaced = record.round + 1 < plan.rounds
        self.note("end", is_replaced=is_replaced)
        if is_replaced:
            self.task.replace(self.task.si(record.call, self.amount, record.round + 1))

    async def block(self, block, turns):
        for operation in block:
            kind = operation["kind"]
            if kind == "patch":
                await self.block(operation["new" if self.patched(operation["name"]) else "old"], turns)
            elif kind == "if":
                is_large = (self.amount + sum(turns)) % 5 >= operation["threshold"]
                await self.block(operation["then" if is_large else "else"], turns)
            elif kind == "loop":
                for turn in range(operation["times"]):
                    await self.block(operation["body"], (*turns, turn))
            elif kind == "gather":
                for name in patches_in(operation):  # A branch cannot be the first to ask.
                    self.patched(name)
                self.branches, self.in_gather = 2, True
                await asyncio.gather(*(self.branch(operation[name], turns) for name in operation["order"]))
                self.in_gather = False
            else:
                await self.handled(operation, turns)

    def patched(self, name):
        is_new = self.steps.patched(name)
        self.note("patched", name=name, is_new=is_new, in_branch=self.in_gather)
        return is_new

    async def branch(self, block, turns):
        await self.block(block, turns)
        self.branches -= 1

    async def handled(self, operation, turns):
        try:
            await self.step(operation, turns)
        except (ServiceError, StepTimeoutError) as error:
            failure = operation["failure"]
            if failure == "catch":
                await self.block(operation["handler"], turns)
                return
            if failure == "back off":
                await self.step({"kind": "sleep", "name": f"{operation['name']}-pause", "seconds": 30}, turns)
            self.note("raised", key=(operation["name"], self.numbers[operation["name"]]))
            if failure == "fail":
                raise FatalError from error
            raise

    async def step(self, operation, turns):
        kind, name = operation["kind"], operation["name"]
        self.numbers[name] += 1
        key = (name, self.numbers[name])
        details = {"key": key, "kind": kind, "in_branch": self.in_gather, "beside": self.branches > 1}
        self.note("reached", seconds=operation.get("seconds"), **details)
        try:
            await _awaited(self.wait(operation, key) if kind in WAITS else self.work(operation, turns, details))
        except (ServiceError, StepTimeoutError):
            self.note("passed", **details)
            raise
        except asyncio.CancelledError:
            self.note("cancelled", **details)
            raise
        except BaseException:
            self.note("stopped", **details)
            raise
        self.note("passed", **details)

    def wait(self, operation, key):
        name, seconds = operation["name"], operation["seconds"]
        if operation["kind"] != "call":
            return getattr(self.steps, operation["kind"])(name, seconds)
        child = self.task.app.tasks["child"].si(self.record.call, self.record.round, key, bool(operation["failure"]))
        child.set(countdown=seconds)
        how = self.driver.plan.calls_by[self.record.release]
        return self.steps.call(name, child) if how == "call" else self.start_and_get(name, child, how)

    async def start_and_get(self, name, child, how):
        """To the oracle, these steps are one wait."""
        call = await _awaited(self.steps.start(name, child))
        if how == "receive":
            call = await _awaited(self.steps.receive(f"end of {name}", call))
        return await _awaited(call.get())

    def work(self, operation, turns, details):
        def function():
            self.note("worked", **details)
            self.driver.disturb(self.record, details["key"], may_crash=not details["in_branch"])
            if operation["failure"] and self.driver.fails(self.record, details["key"]):
                self.note("step_failed")
                raise ServiceError
            self.note("finished", work=(operation["id"], turns), **details)

        async def overlapping():
            await asyncio.sleep(self.driver.duration(self.record, details["key"]))
            function()

        return self.steps.run(operation["name"], overlapping if self.in_gather else function)
