"""The tasks that run generated programs. They write all that they do and see to a ledger, outside the outbox."""

import asyncio
import inspect
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

from celery import chain, chord, group
from celery.exceptions import Ignore

import outbox_core
from outbox_core import Limit, Match, RetryLater
from tests.workflows.programs import LIMIT_BURST, LIMIT_RATE, MAX_RETRIES

LIMIT = Limit("programs", rate_limit=LIMIT_RATE, burst=LIMIT_BURST, concurrency=2, per_tenant=True)


class Ledger:
    """`on_step` is called in each step that does not overlap another, once it has had its effect.

    `pass_time` is called in every step, before its effect.
    """

    def __init__(self, now=time.time):
        self.now = now
        self.entries = []
        self.on_step = lambda: None
        self.pass_time = lambda: None

    def write(self, kind, **fields):
        self.entries.append({"kind": kind, "at": self.now(), **fields})

    def read(self):
        return self.entries

    def count(self, kind, **fields):
        return sum(entry["kind"] == kind and fields.items() <= entry.items() for entry in self.read())


class FileLedger(Ledger):
    """A ledger that several processes append to."""

    def __init__(self, path):
        super().__init__()
        self.path = path
        path.touch()

    def write(self, kind, **fields):
        with self.path.open("a") as file:
            file.write(json.dumps({"kind": kind, "at": self.now(), "pid": os.getpid(), **fields}) + "\n")

    def read(self):
        return [json.loads(line) for line in self.path.read_text().split("\n")[:-1]]


class ServiceError(Exception):
    """Like the errors of HTTP clients, it has a part that no serializer takes."""

    def __init__(self, name):
        super().__init__(f"{name} has failed")
        self.response = SimpleNamespace(status_code=503, headers={"Retry-After": name})


class WrappedError(Exception):
    pass


def register(app, ledger_of, run_class=None, **options):
    """`ledger_of` returns the ledger of the program that a node's or call's name belongs to. Nodes get `options`."""
    run_class = run_class or Run

    def on_failure(_task, error, _task_id, args, *_):
        ledger_of(args[0]["name"]).write("failed", node=args[0]["name"], error=type(error).__name__)

    def on_success(_task, _result, _task_id, args, *_):
        ledger_of(args[0]["name"]).write("succeeded", node=args[0]["name"])

    def run(self, node):
        with suppress(StopIteration):  # Nothing in it waits.
            run_class(self, node, ledger_of(node["name"])).body().send(None)
        return node["name"]

    async def run_async(self, node):
        await run_class(self, node, ledger_of(node["name"])).body()
        return node["name"]

    def keyed(_self, call):
        ledger = ledger_of(call["name"])
        ledger.write("keyed", call=call["name"], key=call["kind"])
        if ledger.count("keyed", call=call["name"], key=call["kind"]) <= call["fails"]:
            raise ServiceError(call["name"])
        ledger.write("applied", call=call["name"], key=call["kind"])

    def subscribed(self, event):
        keyed(self, {**event["data"], "kind": self.name})

    def key(call):
        return call["name"].partition("-")[0]

    shared = {"bind": True, "shared": False, "default_retry_delay": 0.2, "max_retries": MAX_RETRIES}
    retrying = {**shared, "autoretry_for": (Exception,)}
    options |= {"on_failure": on_failure, "on_success": on_success}
    for name, function in (("node", run), ("async_node", run_async)):
        for prefix, limit in (("", None), ("limited_", LIMIT)):
            app.task(function, name=prefix + name, limit=limit, **shared, **options)
            app.task(function, name=f"{prefix}retrying_{name}", limit=limit, **retrying, **options)
    app.task(keyed, name="ordered", ordering_key=key, **retrying)
    app.task(keyed, name="unique", unique_key=key, **retrying)
    app.task(keyed, name="debounced", unique_key=key, debounce=0.3, **{**retrying, "default_retry_delay": 3})
    on = {**retrying, "on": Match(types=["program"])}
    app.task(subscribed, name="on_ordered", ordering_key=lambda _event: "events", **on)
    app.task(subscribed, name="on_debounced", unique_key="events", debounce=0.3, **{**on, "default_retry_delay": 3})


def register_with_files(app, folder):
    register(app, lambda name: FileLedger(Path(folder, name.partition("-")[0] + ".ledger")))


def signature_of(app, canvas):
    if "chain" in canvas:
        return chain([signature_of(app, one) for one in canvas["chain"]], app=app)
    if "group" in canvas:
        return group([signature_of(app, one) for one in canvas["group"]], app=app)
    if "chord" in canvas:
        return chord([signature_of(app, one) for one in canvas["chord"]], signature_of(app, canvas["body"]), app=app)
    prefix = "limited_" * canvas.get("limited", 0)
    task = app.tasks[prefix + "retrying_" * canvas["retries"] + "async_" * canvas["async"] + "node"]
    signature = task.si(canvas).set(**canvas.get("options", {}))
    return signature.set(task_id=canvas["name"]) if canvas["own_id"] else signature


async def awaited(value):
    return await value if inspect.isawaitable(value) else value


class Run:
    """One run of a node."""

    def __init__(self, task, node, ledger):
        self.task = task
        self.task_id = task.request.id
        self.step = task.step
        self.node = node
        self.ledger = ledger
        self.identity = {"node": node["name"], "run": uuid4().hex}
        self.started = {}

    def note(self, kind, **fields):
        self.ledger.write(kind, **self.identity, **fields)

    def note_time(self, after):
        if self.node.get("retry_steps"):
            self.note("now", after=after, value=self.step.now().timestamp())

    def set_progress(self, place):
        if self.node.get("has_progress"):
            self.step.set_progress(place)
            self.note("progress set", value=place, task_id=self.task_id)

    def read_progress(self, *, in_step):
        if self.node.get("has_progress"):
            progress = self.task.app.outbox.progress(self.task_id, tenant=self.node["name"].partition("-")[0])
            self.note("progress", value=progress.value, task_id=self.task_id, in_step=in_step)

    def runner(self, step):
        """Return the method that runs a step."""
        if "using" not in step:
            return self.step.run
        result_type = {"result_type": str} if "result_type" in step["using"] else {}
        return self.step.using(autoretry_for=(ServiceError,), **step["using"] | result_type).run

    @property
    def is_healed(self):
        return bool(self.ledger.count("healed"))

    async def body(self):
        queue = self.node.get("options", {}).get("queue")
        self.note("run", task_id=self.task_id, retries=self.task.request.retries, queue=queue)
        self.note_time(after=None)
        self.read_progress(in_step=False)
        self.set_progress(self.node["name"])
        if self.node.get("postpones") and self.node["postpones"] == self.ledger.count("run", node=self.node["name"]):
            self.note("postponed")
            raise RetryLater(0.1)
        if self.node.get("holds") and not self.ledger.count("held", node=self.node["name"]):
            self.task.hold_limit(self.node["holds"])
            self.note("held", seconds=self.node["holds"])
        self.ignore_if("ignores")
        for operation in self.node["operations"]:
            try:
                await self.handled(operation)
            except Exception:
                self.note("raised", operation=operation["name"])
                raise
            self.note_time(after=operation["name"])
            self.set_progress(operation["name"])
        self.ignore_if("ignores_last")
        if self.started:
            self.note("ending")
        if "replacement" in self.node:
            self.task.replace(signature_of(self.task.app, self.node["replacement"]))
        self.note("finished")

    def ignore_if(self, option):
        if self.node.get(option) and not self.is_healed:
            self.note("ignored")
            raise Ignore

    async def handled(self, operation):
        name = operation["name"]
        self.note("reached", operation=name)
        try:
            value = await getattr(self, "do_" + operation["kind"])(operation)
        except Exception as error:
            self.note("error", operation=name)
            if operation["handling"] == "wrap":
                raise WrappedError(name) from error
            if operation.get("gives_up") and not self.is_healed:
                self.note("gave up", operation=name)
                raise
            if operation["handling"] == "none":
                raise
            handler = {"name": f"{name} handled", "fails": operation.get("handler_fails", 0)}
            await awaited(self.step.run(handler["name"], self.work, handler))
            self.note("handled", operation=name)
            if operation["handling"] == "undo":
                raise
            response = getattr(error, "response", None)
            value = [type(error).__name__, response and [response.status_code, response.headers["Retry-After"]]]
            self.note("saw", operation=name, value=value, caught=True)
        else:
            self.note("saw", operation=name, value=value, caught=False)

    def work(self, step, *, alone=True):
        name = step["name"]
        self.note("began", step=name, key=self.step.idempotency_key)
        self.read_progress(in_step=True)
        is_lasting = step.get("using", {}).get("max_retries", 0) > 1  # It needs its retries after an operator's too.
        fails = (is_lasting or not self.is_healed) and self.ledger.count("began", step=name) <= step["fails"]
        unstorable = step.get("unstorable") and not self.is_healed
        self.ledger.pass_time()
        if not fails:
            self.note("done", step=name, unstorable=bool(unstorable))
        if alone:
            self.ledger.on_step()
        if fails:
            self.note("step failed", step=name)
            raise ServiceError(name)
        return object() if unstorable else name

    async def do_step(self, operation):
        # Every task uses the same names, so only the task tells their idempotency keys apart.
        position = self.node["operations"].index(operation)
        return await awaited(self.runner(operation)(f"step {position}", self.work, operation))

    async def do_overlap(self, operation):
        def run(step):
            return self.runner(step)(step["name"], self.work, step, alone=False)

        if self.node["async"]:
            return await asyncio.gather(*map(run, operation["steps"]))
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(run, operation["steps"]))

    async def do_sleep(self, operation):
        return await awaited(self.step.sleep(operation["name"], operation["seconds"]))

    async def do_wait(self, operation):
        return await awaited(self.step.wait_for("go", operation["timeout"]))

    async def do_call(self, operation):
        options = {} if operation.get("propagate", True) else {"propagate": False}
        signature = signature_of(self.task.app, operation["canvas"])
        return _plain(await awaited(self.step.call(operation["name"], signature, **options)))

    async def do_start(self, operation):
        name = operation["name"]
        self.started[name] = await awaited(self.step.start(name, signature_of(self.task.app, operation["canvas"])))
        return self.started[name].id

    async def do_receive(self, operation):
        sources = [self.started[name] for name in operation["calls"]] + ["go"] * operation["signals"]
        first = await awaited(self.step.receive(operation["name"], sources, operation["timeout"]))
        # `Call` is not imported, because workers of the last release run this module too.
        return first.name if isinstance(first, outbox_core.Call) else first and first.value

    async def do_get(self, operation):
        return _plain(await awaited(self.started[operation["call"]].get(operation["propagate"])))

    async def do_revoke(self, operation):
        return await awaited(self.started[operation["call"]].revoke(operation["terminate"]))


def _plain(result):
    """Describe the errors in the result of a call."""
    if isinstance(result, list):
        return list(map(_plain, result))
    return {"error": type(result).__name__} if isinstance(result, Exception) else result
