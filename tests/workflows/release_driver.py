"""Start calls, deploy a plan's releases at random moments, and act as the senders of signals and as an operator."""

import random
from contextlib import suppress
from copy import deepcopy
from datetime import timedelta

from outbox_core.errors import RunCancelledError
from outbox_core.operations.tasks.checking import TaskChecker
from tests.workflows.release_interpreter import Run
from tests.workflows.release_oracle import Oracle
from tests.workflows.release_plans import NEW, OLD
from tests.workflows.releases import OPERATOR

TENANTS = ("north", "south")
_MAX_CALLS = 4
_MAX_ROUNDS = 100


class ReleaseDriver:
    """`live` are the releases that have workers. The oracle reads the `ledger` whenever no task is running."""

    def __init__(self, kit, app, plan):
        self.kit = kit
        self.outbox = app.outbox
        self.plan = plan
        self.task = app.tasks["default_" * plan.retry_steps + "async_" * plan.is_async + "workflow"]
        self.dice = random.Random(f"driver {plan.seed}")  # noqa: S311 - no secret
        self.oracle = Oracle(plan)
        self.ledger = []
        self.live = (OLD,)
        self.tenants = {}
        self._judged = 0
        self._run = None
        self._is_checking = False
        self._faults = set()

    def run(self):
        self.start_call()
        if self.plan.resumes:
            self.replace_all_workers()
        self.pass_time(2, 6)
        for release in self.plan.deploys:
            self.check(release)
            self.live = (self.live[-1], release)
            self.pass_time(0, 6)
            self.live = (release,)
            self.pass_time(0, 2)
        self.check(release)
        self.settle(accepts=False)
        self.write("settled", release=release)
        self.settle(accepts=True)
        self.write("ended")
        self.work()

    def replace_all_workers(self):
        """Deploy the new release while two calls are in their first wait, or have failed."""
        self.start_call()
        self.work()
        self.check(NEW)
        self.live = (NEW,)
        if self.plan.resumes == "late":
            self.kit.advance(timedelta(seconds=100))
        else:
            for name in self.tenants:
                self.change(name, "run")
        self.work()

    def write(self, kind, **details):
        self.ledger.append((kind, details))

    # What the tasks ask

    def begin_run(self, call, round_):
        self._run = Run(call, round_, self.dice.choice(self.live), self.kit.now.timestamp())
        self.write("replayed" if self._is_checking else "run", run=self._run)
        return self._run

    def _draw(self, what, run, key):
        """Branches come to their steps in any order, so this number depends only on the step."""
        return random.Random(f"{self.plan.seed} {what} {run.call} {run.round} {key}").random()  # noqa: S311

    def _occurs_once(self, what, probability, run, key):
        fault = (what, run.call, run.round, key)
        is_new = fault not in self._faults
        self._faults.add(fault)
        return is_new and self._draw(what, run, key) < probability

    def fails(self, run, key):
        return self._occurs_once("failure", 0.7, run, key)

    def duration(self, run, key):
        return 0.004 * self._draw("duration", run, key)

    def disturb(self, run, key, *, may_crash):
        if may_crash and self._occurs_once("crash", 0.04, run, key):
            run.note("crashed")
            raise RunCancelledError  # Unlike SystemExit, it ends the run without an outcome.
        if self._occurs_once("shutdown", 0.12, run, key):
            run.note("shutdown")

    def is_leaving(self):
        """After a warm shutdown, the next run is on another worker."""
        is_leaving = self._run is not None and self._run.has("shutdown")
        if is_leaving:
            self._run.note("left")
        return is_leaving

    def report(self, finding):
        self._run.note("reported", check=finding.check)

    # Time

    def work(self):
        while not self._has_settled():
            self.kit.advance(self.outbox.settings.limits.effect_lease)
            for tenant in TENANTS:
                self.outbox.tenant(tenant).effects.reclaim()
        for kind, details in self.ledger[self._judged :]:
            getattr(self.oracle, kind)(**details)
        self._judged = len(self.ledger)

    def _has_settled(self):
        with suppress(RunCancelledError):
            self.kit.outbox.settle_all()
            return True
        return False

    def pass_time(self, least, most):
        for _ in range(self.dice.randint(least, most)):
            for name, call in self.unfinished():
                self.act(name, call, self.dice.random())
            if len(self.tenants) < _MAX_CALLS and self.dice.random() < 0.5:
                self.start_call()
            self.kit.advance(timedelta(seconds=self.dice.choice((5, 31, 61))))
            self.work()

    def settle(self, *, accepts):
        """Continue until no call is left or, unless the operator accepts changes, only held ones are."""
        for _ in range(_MAX_ROUNDS):
            self.kit.advance(timedelta(seconds=100))
            self.work()
            left = [(name, call) for name, call in self.unfinished() if accepts or not call.is_held]
            if not left or self.oracle.violations:
                return
            for name, call in left:
                self.act(name, call, 0)

    def unfinished(self):
        return [(name, call) for name, call in self.oracle.calls.items() if call.state != "succeeded"]

    # Senders and operators

    def start_call(self):
        name = f"call{len(self.tenants)}"
        self.tenants[name] = self.dice.choice(TENANTS)
        signature = self.task.si(name, self.dice.randrange(5), 0)
        if self.dice.random() < 0.4:
            signature.link(self.task.app.tasks["follower"].si())
            self.write("linked", call=name)
        signature.apply_async(task_id=name, tenant=self.tenants[name])

    def act(self, name, call, draw):
        """A draw of 0 does whatever the call needs in order to continue."""
        if call.state == "failed":
            if call.is_refused and draw < 0.15 and self.dice.random() < 0.5:
                self.change(name, "retry", accept_changes=True)
                self.write("accepted", call=name)
                self.write("retried", call=name)
            elif call.is_refused and draw < 0.15:
                self.change(name, "retry", from_start=True)
                self.write("restarted", call=name)
            elif draw < 0.5 and self.change(name, "retry"):
                self.write("retried", call=name)
        elif call.is_held:
            if draw < 0.15 and self.change(name, "run", accept_changes=True):
                self.write("accepted", call=name)
        elif draw < 0.5:
            waits = {call.wait.key} if call.wait else call.doubtful
            for signal in sorted(step for step, _ in waits if step.startswith("wait_for")):
                self.outbox.signal(name, signal, tenant=self.tenants[name])
        elif draw > 0.85:
            self.change(name, "run")

    def change(self, name, action, **options):
        return self.outbox.find_tasks(name, tenant=self.tenants[name]).change(action, **OPERATOR, **options).settled

    def check(self, release):
        """Do what `outbox tasks check` does, with the code of a release."""
        before, live = self._documents(), self.live
        self.live, self._is_checking = (release,), True
        tasks = self.outbox.find_tasks().started()
        report = TaskChecker(self.kit.outbox).check(tasks, lambda _: None, lambda: False)
        self.live, self._is_checking = live, False
        named = {task_id for group in report.departures.values() for task_id in group.task_ids}
        self.write("checked", release=release, named=named, changed=self._documents() != before)

    def _documents(self):
        return deepcopy({name: table for name, table in self.kit.outbox.twin.storage.tables.items() if table})
