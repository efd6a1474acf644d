"""Send a program, apply its actions, and then repair and retry until it has ended."""

import contextvars
import random
from collections import deque
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial

from outbox_core import EffectNotFoundError, InvalidInputError
from outbox_core.errors import RunCancelledError
from outbox_core.subscriptions.pausing import sweep_lifted
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.workflows.interpreter import signature_of
from tests.workflows.programs import nodes_of
from tests.workflows.small_pages import pages_for

OPERATOR = {"by": "operator", "why": "a test"}
_ROUNDS = 40


class Driver:
    """A subclass provides the workers: `pause`, `settle`, `crash`, `shutdown`, `warnings` and `in_sql`."""

    def __init__(self, app, program, ledger):
        self.app = app
        self.outbox = app.outbox
        self.program = program
        self.ledger = ledger
        self.tenant = f"p{program['seed']}"
        self.root = program["root"]["name"]
        self.actions = deque(program["actions"])
        self.dice = random.Random(program["seed"])  # noqa: S311 - no secret
        self.moments = 0
        self.signals = 0
        self.paused = set()

    def send(self):
        signature = signature_of(self.app, self.program["root"]).set(task_id=self.root)
        if self.program["after"]:
            signature |= signature_of(self.app, self.program["after"])
        signature.apply_async(tenant=self.tenant)

    def run(self):
        self.send()
        while self.actions:
            self.moment()
            self.pause()
        for name in sorted(self.paused):
            self.toggle(name)
        self.settle()
        self.ledger.write("healed")
        for _ in range(_ROUNDS):
            states = self.states()
            if "failed" in states.values() and self.retry(self.dice.random()):
                self.settle()
            elif states.get(self.root) == "suspended" or self.waits_in_replacement(states):
                self.signal(1.0)
                self.settle()
            else:
                break
        if self.program["root"].get("has_progress"):
            value = self.outbox.progress(self.root, tenant=self.tenant).value
            self.ledger.write("progress", value=value, task_id=self.root, in_step=False)
        self.ledger.write("end", states=self.states(), warnings=self.warnings())
        return self.ledger.read()

    def waits_in_replacement(self, states):
        return "suspended" in states.values() and any("replacement" in node for node in nodes_of(self.program["root"]))

    def states(self):
        return {task.task_id: str(task.state) for task in self.outbox.find_tasks(tenant=self.tenant)}

    def moment(self):
        """Apply the next action if its time has come."""
        self.moments += 1
        if self.actions and self.moments > self.actions[0]["after"]:
            self.moments = 0
            contextvars.Context().run(self.act, self.actions.popleft())

    def act(self, action):
        kind = action["kind"]
        if kind == "event":
            self.publish(action)
        elif "name" in action:
            self.call(action)
        elif kind in {"revoke", "cancel", "terminate"}:
            self.stop(kind)
        elif kind in {"crash", "shutdown"}:
            getattr(self, kind)()
        else:
            getattr(self, kind)(action["draw"])

    def call(self, call):
        options = {"countdown": call["countdown"]} if call["kind"] == "unique" else {}
        self.ledger.write("called", call=call["name"], key=call["kind"], countdown=call["countdown"])
        with self.in_sql(wanted=call["sql"]) as session:
            self.app.tasks[call["kind"]].apply_async((call,), tenant=self.tenant, session=session, **options)

    def publish(self, event):
        def body(session):
            self.outbox.publish("program", event, tenant=self.tenant, session=session)
            if not event["commits"]:
                raise LookupError

        if event["commits"]:
            self.ledger.write("published", call=event["name"])
        with suppress(LookupError), self.in_sql(wanted=event["sql"]) as session:
            if session is None and not event["commits"]:
                self.outbox.run_in_transaction(self.tenant, body)
            body(session)
        if event["toggles"]:
            self.toggle(event["toggles"])

    def toggle(self, name):
        self.paused ^= {name}
        change = self.outbox.pause_subscription if name in self.paused else self.outbox.resume_subscription
        change(self.tenant, name, **OPERATOR)

    def signal(self, draw):
        """A low draw repeats an earlier signal."""
        self.signals += draw > 0.4 or not self.signals
        value = f"signal {self.signals}"
        with suppress(InvalidInputError, EffectNotFoundError):
            self.outbox.signal(self.root, "go", value, signal_id=f"s{self.signals}", tenant=self.tenant)
            self.ledger.write("signal", value=value, sql=False)

    def hold(self, draw):
        self.outbox.hold_limit("programs", 1 + 2 * draw, self.tenant, **OPERATOR)
        self.ledger.write("held", seconds=1 + 2 * draw)

    def retry(self, draw):
        """Retry one failed task, or all, with the steps that a refusal names. What has been stopped is left alone."""
        failed = sorted(task_id for task_id, state in self.states().items() if state == "failed")
        if not failed or self.ledger.count("stopped"):
            return False
        order = [entry["task_id"] for entry in self.ledger.read() if entry["kind"] == "run"]
        failed.sort(key=lambda task_id: order.index(task_id) if task_id in order else -1)
        for task_id in failed if draw > 0.7 else [failed[int(draw / 0.71 * len(failed))]]:
            self.ledger.write("retried", task_id=task_id)
            retry = partial(self.outbox.find_tasks(task_id, tenant=self.tenant).change, "retry", **OPERATOR)
            if despite := retry().needs_despite:
                retry(despite=despite)
            self.ledger.write("retry returned", despite=despite)
        return True

    def stop(self, how):
        """A task that an operator has retried does not depend on the root any more."""
        if self.ledger.count("retried") or self.ledger.count("stopped"):
            return
        if how == "revoke":
            stopped = self.outbox.revoke(self.root, tenant=self.tenant)
        else:
            stopped = self.outbox.find_tasks(self.root, tenant=self.tenant).change(how, **OPERATOR).settled
        if stopped:
            running = [task_id for task_id, state in self.states().items() if state == "running"]
            self.ledger.write("stopped", how=how, running=running)


class KitDriver(Driver):
    """Runs a program in this thread, on the test kit's clock. Actions also happen inside steps."""

    def __init__(self, kit, app, program, ledger, warnings):
        super().__init__(app, program, ledger)
        self.kit = kit
        self.warnings = warnings
        self.in_step = False
        self.runs_at_shutdown = None
        ledger.on_step = self.on_step
        if program["root"].get("retry_steps"):  # Otherwise `step.now()` could not tell a step's end from its start.
            ledger.pass_time = lambda: kit.advance(timedelta(milliseconds=5))

    def run(self):
        with pages_for(self.program["seed"]):
            return super().run()

    def on_step(self):
        self.in_step = True
        try:
            self.moment()
        finally:
            self.in_step = False

    def in_sql(self, **_options):
        return nullcontext()

    def work(self):
        while True:
            with suppress(SystemExit, RunCancelledError):
                self.kit.outbox.settle_all()
                self.ledger.write("idle")
                return
            self.kit.advance(self.outbox.settings.limits.effect_lease)
            self.outbox.tenant(self.tenant).effects.reclaim()

    def pause(self):
        if self.dice.random() < 0.7:
            self.work()
            self.kit.advance(timedelta(seconds=0.25))
            self.work()

    def settle(self):
        if any(action.get("toggles") for action in self.program["actions"]):  # A claim may have seen a lifted pause.
            self.work()
            sweep_lifted(self.kit.outbox.store, self.kit.outbox.runtime)
        while True:
            self.work()
            due = self.outbox.tenant(self.tenant).part(MongoAdministeredEffects).next_due()
            if due is None or due > self.kit.now + timedelta(days=1):
                return
            is_limited = due <= self.kit.now and self.program.get("limited")
            self.kit.advance(max(due - self.kit.now, timedelta(milliseconds=200 if is_limited else 1)))

    def crash(self):
        """Unlike SystemExit, RunCancelledError ends the run without an outcome, as a killed process does."""
        if self.in_step:
            self.ledger.write("crash")
            raise (
                RunCancelledError
                if self.program["root"].get("retry_steps") and self.program["seed"] % 2
                else SystemExit
            )

    def shutdown(self):
        """The next run is on another worker."""
        if self.in_step:
            self.ledger.write("shutdown")
            self.runs_at_shutdown = self.ledger.count("run")

    def is_leaving(self):
        return self.ledger.count("run") == self.runs_at_shutdown
