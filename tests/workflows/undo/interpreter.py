"""The tasks that run programs with undos. Each ledger entry of a node has the id of its `call`."""

from contextlib import contextmanager

from celery.exceptions import Ignore

from outbox_core import InvalidInputError
from tests.workflows import interpreter
from tests.workflows.interpreter import ServiceError, awaited
from tests.workflows.undo.programs import step_name


class DeclinedError(Exception):
    """The tasks list it in `throws`."""


def register(app, ledger_of, *, is_unique):
    def undo(self, result, call, operation, plan):
        ledger = ledger_of(operation)
        identity = {"call": call, "operation": operation, "task_id": self.request.id}

        def note(kind):
            ledger.write(kind, **identity, result=result)
            ledger.on_step()

        self.step.run("begin", note, "undo began")
        if plan["sleeps"]:
            self.step.sleep("sleep", plan["sleeps"])
        self.step.run("end", note, "undo ended")
        if plan["raises"]:
            raise ServiceError(operation)

    def follower(name):
        ledger_of(name).write("followed", name=name)

    unique = {"unique_key": lambda node: "root" if node.get("is_unique") else None, "unique_until": "finished"}
    interpreter.register(app, ledger_of, UndoingRun, throws=(DeclinedError,), **(unique if is_unique else {}))
    app.task(undo, name="undo", bind=True, shared=False)
    app.task(follower, name="follower", shared=False)


def _called_by(canvas, caller):
    """Return a copy of a canvas whose tasks know their caller."""
    if isinstance(canvas, list):
        return [_called_by(one, caller) for one in canvas]
    if "name" in canvas:
        return {**canvas, "caller": caller}
    return {key: _called_by(value, caller) for key, value in canvas.items()}


class UndoingRun(interpreter.Run):
    def __init__(self, task, node, ledger):
        self.call = task.request.id
        if "replacement" in node:
            node = {**node, "replacement": _called_by(node["replacement"], [self.call, None])}
        super().__init__(task, node, ledger)
        self.identity |= {"call": self.call, "caller": node.get("caller")}

    async def body(self):
        if "twin" in self.node:
            self.ledger.write("twin", name=self.node["twin"])
            return
        try:
            await super().body()
        except Exception as error:
            if not isinstance(error, Ignore):
                self.note("failure", is_own=isinstance(error, InvalidInputError), error=repr(error))
            raise

    async def handled(self, operation):
        if dropped := operation.get("drops"):
            with self.noting("drop", dropped["operation"]):
                await awaited(self.step.drop_undo(dropped["name"]))
        if plan := operation.get("undo"):
            undo = self.task.app.tasks["undo"].s(self.call, operation["name"], plan)
            with self.noting("add", operation["name"]):
                added = self.step.add_undo(step_name(operation), undo, on_failure=plan["on_failure"])
                if plan["is_awaited"]:
                    await awaited(added)
        await super().handled(operation)

    @contextmanager
    def noting(self, kind, operation):
        was_interrupted = True
        try:
            yield
            was_interrupted = False
        finally:
            self.note(kind, operation=operation, was_interrupted=was_interrupted)

    def work(self, step, *, alone=True):
        try:
            result = super().work(step, alone=alone)
        except ServiceError:
            if step.get("throws"):
                raise DeclinedError(step["name"]) from None
            raise
        finally:
            self.note("left", step=step["name"])
        if result == step["name"]:
            self.note("returned", step=step["name"])
        return result

    async def do_step(self, operation):
        return await awaited(self.runner(operation)(step_name(operation), self.work, operation))

    async def do_call(self, operation):
        return await super().do_call(self.with_caller(operation))

    async def do_start(self, operation):
        return await super().do_start(self.with_caller(operation))

    async def do_revoke(self, operation):
        self.note("revoking", start=operation["call"], terminate=operation["terminate"])
        return await super().do_revoke(operation)

    def with_caller(self, operation):
        return {**operation, "canvas": _called_by(operation["canvas"], [self.call, operation["name"]])}
