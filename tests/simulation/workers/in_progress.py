"""Seeded workflows under a limit with `until="finished"`, which write a ledger for `oracle/progress_checks.py`."""

from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random
from unittest.mock import patch

from outbox_core.common.ids import task_key
from outbox_core.engine.limits.lasting import read_lasting_permit
from tests.oracle import progress_checks
from tests.oracle.limit_ledger import Call, Run, Scope, Values
from tests.simulation.workers.limited import OPERATOR, LimitedSite, Rule, limited_site
from tests.simulation.workers.server import EFFECTS

IMPORTS = "imports"
_FEATURES = ("undo", "sleep", "signal", "call", "retry", "replace", "fail")
_STOPS = ("cancel", "terminate", "revoke", "deadline", "expires")
_UNLIMITED = "unlimited"
_REST_WITHIN_S = 400


@dataclass
class Workflow:
    """`waiting` is its call while that has no permit, and `progress` its run while it has one."""

    number: int
    task: str
    tenant: str
    key: str
    features: set[str]
    successor: str = _UNLIMITED
    sleep_s: float = 1
    waiting: Call | None = None
    progress: Run | None = None

    @property
    def task_id(self):
        return f"workflow-{self.number}"


class WorkflowSite(LimitedSite):
    """It follows each commit as a change stream does, to note when calls are first claimed and when they end."""

    def __init__(self, simulation, *arguments):
        self.workflows = []
        self.on_end = lambda: None
        self._unpermitted = []
        super().__init__(simulation, *arguments)
        self._define(_UNLIMITED)
        self._define_parts()
        simulation.server.streams.append(self)

    # The application

    def _define(self, name):
        def work(task, number, *, is_replacement=False):
            self._work(task, self.workflows[number], is_replacement=is_replacement)

        options = self._task_options(name) if name in self.tasks else {}
        self.simulation.app.task(work, name=name, bind=True, shared=False, **options)

    def _define_parts(self):
        @self.simulation.app.task(name="part", shared=False)
        def part():
            self.sleep(0.3)

        @self.simulation.app.task(name="clean", bind=True, shared=False)
        def clean(task, number):
            self._execute(task.name, self.workflows[number])
            task.step.sleep("rest", 1)

    def _charge(self, _kind, _limit, number, **_):
        return self.workflows[number].key

    def _work(self, task, workflow, *, is_replacement):
        tasks = self.simulation.app.tasks
        features = workflow.features
        self._execute(task.name, workflow)
        if "undo" in features:
            task.step.add_undo("work", tasks["clean"].si(workflow.number))
        if "sleep" in features:
            task.step.sleep("rest", workflow.sleep_s)
        if "signal" in features and not is_replacement:
            task.step.wait_for("go")
        if "call" in features:
            task.step.call("part", tasks["part"].si())
        if "retry" in features and not task.request.retries:
            raise task.retry(countdown=1)
        if "replace" in features and not is_replacement:
            if "undo" in features:
                task.step.drop_undo("work")
            task.replace(tasks[workflow.successor].si(workflow.number, is_replacement=True))
        if "fail" in features and task.name != _UNLIMITED:
            raise LookupError

    def _execute(self, name, workflow):
        """Note one execution under the task's other limits. If it is interrupted, it counts only at its start."""
        if workflow.progress is None:
            self._unpermitted.append(f"{name} ran at {self.now():.2f} s for {workflow}, which is not in progress")
        rules = [rule for rule in self.tasks.get(name, ()) if not rule.until]
        run = Run(self._call(workflow, rules), self.now(), self.now())
        self.ledger.runs.append(run)
        self.sleep(self.random.uniform(0.02, 0.2))
        run.ended = self.now()

    def _call(self, workflow, rules):
        costs = {rule.scope(workflow.tenant, workflow.key): 1 for rule in rules}
        self.ledger.calls.append(Call(workflow.number, workflow.task, workflow.tenant, costs, self.now()))
        return self.ledger.calls[-1]

    def start(self, workflow, **options):
        self.workflows.append(workflow)
        task = self.simulation.app.tasks[workflow.task]
        task.apply_async((workflow.number,), task_id=workflow.task_id, tenant=workflow.tenant, **options)

    def signal(self, workflow):
        if self.state(workflow) != "done":
            self.simulation.outbox.find_tasks(workflow.task_id).signal("go", **OPERATOR)

    def change(self, workflow, action):
        if action == "revoke":
            self.simulation.outbox.revoke(workflow.task_id)
        else:
            self.simulation.outbox.find_tasks(workflow.task_id).change(action, **OPERATOR)

    # The ledger

    def _document(self, workflow, task_id):
        return self.simulation.storage.tables[EFFECTS].get(task_key(workflow.tenant, task_id), {})

    def state(self, workflow):
        """Return the state of a call's document, or "undoing" until its undos and its called tasks have ended."""
        document = self._document(workflow, workflow.task_id)
        undo_id = document.get("undone_by") or document.get("kept_by")
        undo = self._document(workflow, undo_id) if undo_id else {}
        return "undoing" if undo.get("state") in {"pending", "claimed"} else document.get("state")

    def offer(self, _collection, _change):
        for workflow in self.workflows:
            state = self.state(workflow)
            if state in {"done", "failed"}:
                if workflow.progress:
                    workflow.progress.ended = self.now()
                    self.on_end()
                workflow.waiting = workflow.progress = None
            elif state in {"pending", "claimed"} and not workflow.progress:
                document = self._document(workflow, workflow.task_id)
                current = replace(workflow, task=document["bot_id"])
                workflow.waiting = workflow.waiting or self._call(current, [self.rules[IMPORTS]])
                if state == "claimed" and read_lasting_permit(document):  # Any other claim only moves the call.
                    workflow.progress = Run(workflow.waiting, self.now())
                    self.ledger.runs.append(workflow.progress)

    def unfinished(self):
        return [one for one in self.workflows if self.state(one) not in {"done", "failed"}]

    def _is_at_rest(self):
        return all(actor.dead for actor in self._actors) and not self.unfinished()

    def violations(self):
        """Let all calls end. Then send one call more than each key allows, which would show a lost permit."""
        self._run_until(self._is_at_rest, _REST_WITHIN_S)
        self.on_end = self.simulation.server.on_write = lambda *_: None
        if self._is_at_rest():
            self.simulation.scheduler.run_for(8 * bool(self.ledger.kills))
            self.act(self._fill)
            self._run_until(self._is_at_rest, _REST_WITHIN_S)
        found = [*self.simulation.errors.lines, *self._unpermitted, *progress_checks.violations(self.ledger, IMPORTS)]
        return found + [f"stuck: {one} is {self.state(one)}" for one in self.unfinished()]

    def _fill(self):
        rule = self.rules[IMPORTS]
        sleep_s = 5 if len(self.rules) == 1 else 20
        for scope, last in {rule.scope(one.tenant, one.key): one for one in self.workflows}.items():
            for _ in range(self.ledger.values(scope, self.now(), self.now())[-1].concurrency + 1):
                self.start(Workflow(len(self.workflows), last.task, last.tenant, last.key, {"sleep"}, sleep_s=sleep_s))


def _at_once(_purpose, function):
    """Replace `in_background`. A real thread could wait forever for a lock that a simulated one holds."""
    future = Future()
    future.set_result(function())
    return future


@contextmanager
def workflows(seed, calls=16):
    """Random workflows and stops. Every second seed has overrides, and every third has kills."""
    random = Random(seed)  # noqa: S311 - a seeded simulation
    per_tenant, per_key = random.choice([(False, False), (True, False), (False, True), (True, True)])
    imports = Rule(IMPORTS, Values(concurrency=random.randint(1, 3)), per_tenant, per_key, "finished")
    values = random.choice([Values(rate=5), Values(concurrency=1), Values(concurrency=2)])
    others = [Rule("api", values, per_key=random.random() < 0.5 and per_key)] * (random.random() < 0.4)
    names = ("load", "sync")[: random.randint(1, 2)]
    tasks = {name: random.sample([imports, *others], 1 + len(others)) for name in names}
    with (
        patch("outbox_core.tasks.output.writing.in_background", _at_once),
        limited_site(seed, tasks, workers=random.randint(2, 4), kind=WorkflowSite) as site,
    ):
        tenants = ("acme", "bolt")[: random.randint(1, 2)]
        keys = ("ann", "$bob")[: random.randint(1, 2)]
        site.act(_start_all, site, calls, tenants, keys)
        if seed % 2:
            site.act(_override, site, imports.scope(tenants[0], keys[0]))
        if seed % 3 == 2:
            site.act(_kill, site)
        yield site


def _start_all(site, calls, tenants, keys):
    random = site.random
    names = list(site.tasks)
    for number in range(calls):
        features = {one for one in _FEATURES if random.random() < 0.3}
        successor = random.choice([*names, _UNLIMITED])
        workflow = Workflow(number, *map(random.choice, (names, tenants, keys)), features, successor)
        stop = random.choice(_STOPS) if random.random() < 0.4 else None
        site.start(workflow, **({stop: random.uniform(1, 12)} if stop in {"deadline", "expires"} else {}))
        site.act(_follow, site, workflow, stop)
        site.sleep(random.choice([0, 0, 0, 1]))


def _follow(site, workflow, stop):
    """Stop a call, usually after its start. Send its signal, and retry it once if it fails."""
    random = site.random
    if random.random() < 0.8:
        _wait_for(site, lambda: not workflow.waiting or workflow.progress)
    site.sleep(random.uniform(0, 2))
    if stop in {"cancel", "terminate", "revoke"}:
        site.change(workflow, stop)
    if "signal" in workflow.features:
        site.sleep(random.choice([0, 3, 12]))
        site.signal(workflow)
    _wait_for(site, lambda: workflow not in site.unfinished())
    if site.state(workflow) == "failed" and "undo" not in workflow.features:
        workflow.features.discard("fail")
        site.change(workflow, "retry")


def _wait_for(site, condition):
    while not condition():
        site.sleep(0.2)


def _override(site, narrowest):
    random = site.random
    for _ in range(3):
        site.sleep(random.uniform(1, 6))
        scope = random.choice([Scope(IMPORTS), narrowest])
        if random.random() < 0.25:
            site.reset(scope)
        else:
            site.override(scope, Values(concurrency=random.choice([1, 1, 4])))


def _kill(site):
    """Kill workers at random writes, and at those that end a call."""

    def kill_now():
        site.on_end = lambda: None
        site.kill_at_write(0)

    for _ in range(site.random.randint(1, 3)):
        site.sleep(site.random.uniform(0, 6))
        if site.random.random() < 0.3:
            site.on_end = kill_now
        else:
            site.kill_at_write(site.random.randrange(12))
