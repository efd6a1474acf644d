"""The simulated application: its tasks, the ledger that they write, and the calls that it makes."""

from contextlib import contextmanager
from itertools import count

from celery import Celery, chord, group

from outbox_core import DurableTask, OutboxError, TransientError, install
from outbox_core.settings import Settings
from tests.oracle.task_checks import Run

TENANTS = ("acme", "bolt")
CONCURRENCY = 2


class Application:
    """`expected` has the result of each acknowledged call, and `events` whether each append was acknowledged."""

    def __init__(self, scheduler, random):
        self.scheduler = scheduler
        self.random = random
        self.runs = []
        self.expected = []
        self.occurrences = {}
        self.events = {tenant: {} for tenant in TENANTS}
        self._numbers = count()
        self.app = Celery("simulated", broker="memory://", backend="outbox", task_cls=DurableTask, set_as_current=False)
        install(self.app, Settings.model_construct())
        self._register()

    @contextmanager
    def noted(self, part="", seconds=0.02):
        """Record the block in the ledger. It has no end if its process does not reach that."""
        process = self.scheduler.process
        job = process.work
        run = Run(job.effect.effect_id, job.effect.bot_id, part, job.claim_id, job.effect.claims, process.name)
        self.runs.append(run)
        self.scheduler.sleep(self.random.uniform(seconds / 2, seconds))
        yield run
        run.ended = True

    def bot(self, _run):
        with self.noted():
            pass

    def _register(self):  # noqa: C901 - one function for each task
        noted = self.noted

        def task(**options):
            def register(function):
                registered = self.app.task(name=function.__name__, bind=True, shared=False, **options)(function)
                setattr(self, function.__name__, registered)
                return registered

            return register

        @task()
        def add(_task, x, y=0, seconds=0.02):
            with noted(seconds=seconds):
                return sum(x) + y if isinstance(x, list) else x + y

        @task()
        def flaky(task):
            with noted(f"retry {task.request.retries}"):
                pass
            if task.request.retries < 2:
                raise task.retry(countdown=0.5)
            return task.request.retries

        @task(ordering_key=lambda key, **_: key)
        def ordered(_task, key, seconds=0.02):
            with noted(seconds=seconds):
                return key

        @task(concurrency=CONCURRENCY)
        def limited(_task):
            with noted(seconds=0.2):
                return "limited"

        @task(unique_key=lambda key: key)
        def unique(_task, key):
            with noted():
                return key

        @task()
        def receipt(_task, _payment):
            with noted():
                pass

        @task(transactional=True)
        def pay(task):
            receipt.delay(task.request.id)
            self.scheduler.sleep(0.02)
            return "paid"

        @task()
        def become(task, x):
            raise task.replace(add.s(x, 1) | add.s(1))

        @task()
        def periodic(task):
            with noted():
                self.occurrences[task.request.id] = task.request.scheduled_for

        @task()
        def subscriber(_task):
            with noted():
                pass

        @task()
        def approval(task):
            return task.step.wait_for("approved")

        def step(name):
            with noted(name):
                return 1

        @task()
        def workflow(task):
            total = task.step.run("reserve", step, "reserve")
            task.step.sleep("cool off", 1)
            total += task.step.call("child", add.s(1, 1))
            return total + task.step.run("ship", step, "ship")

        @task()
        def caller(task):
            return task.step.call("second", add.s(task.step.call("first", add.s(1, 1)), 1))

        @task()
        def group_caller(task):
            return task.step.call("children", group(add.s(1, 1), add.s(2, 2)))

    def calls(self):
        """Return each kind of call, as its signatures and their results."""
        add = self.add
        key = f"key {self.random.randrange(2)}"
        return {
            "plain": [(add.s(1, 2), 3)],
            "countdown": [(add.s(1, 2).set(countdown=2), 3)],
            "retry": [(self.flaky.s(), 2)],
            "ordered": [(self.ordered.s(key), key) for _ in range(3)],
            "limited": [(self.limited.s(), "limited") for _ in range(CONCURRENCY + 2)],
            "unique": [(self.unique.s(key), key) for _ in range(2)],
            "transaction": [(self.pay.s(), "paid")],
            "chain": [(add.s(1, 1) | add.s(1) | add.s(1), 4)],
            "chord": [(chord([add.s(1, 1), add.s(2, 2), add.s(3, 3)], add.s()), 12)],
            "replace": [(self.become.s(1), 3)],
            "steps": [(self.workflow.s(), 4)],
            "call": [(self.caller.s(), 3)],
            "group call": [(self.group_caller.s(), [2, 4])],
            "event": [],
            "subscriber": [],
            "signal": [],
        }

    def send(self, kind, tenant):
        """Make one kind of call. One that raises may or may not have been stored."""
        if kind == "event":
            self._append(tenant, "order.paid")
        if kind == "subscriber":
            self._append(tenant, "order.shipped")
        if kind == "signal":
            self._approve(tenant)
        for signature, expected in self.calls()[kind]:
            try:
                self.expected.append((signature.apply_async(tenant=tenant), expected))
            except OutboxError:
                continue

    def _approve(self, tenant):
        """Start a task, and send its signal when it has had time to begin waiting."""
        task_id = f"approval-{next(self._numbers)}"
        result = self._until_answered(lambda: self.approval.apply_async(task_id=task_id, tenant=tenant))
        self.scheduler.sleep(1.5)
        self._until_answered(lambda: self.app.outbox.signal(task_id, "approved", "yes", signal_id="1", tenant=tenant))
        self.expected.append((result, "yes"))

    def _until_answered(self, call):
        while True:
            try:
                return call()
            except TransientError:
                self.scheduler.sleep(0.1)

    def _append(self, tenant, event_type):
        event_id = f"event-{next(self._numbers)}"
        self.events[tenant][event_id] = False
        try:
            self.app.outbox.append(tenant, event_id=event_id, type=event_type)
        except OutboxError:
            return
        self.events[tenant][event_id] = True
