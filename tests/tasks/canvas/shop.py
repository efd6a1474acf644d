"""Tasks for the tests of canvases, and a worker in the test's own thread."""

from celery import Celery, Task
from celery.app.trace import build_tracer

from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.tasks.deployment import published

OPERATOR = {"by": "ann", "why": "test"}


class Shop:
    """Tasks that record their runs, and a worker in the test's own thread."""

    def __init__(self, app):
        self.app = app
        self.runs = []
        self.broken = set()
        self.value = self._task("value", self._value)
        self.plain = self._task("plain", self._value, base=Task)
        self.total = self._task("total", lambda _, values: self._note("total", values))
        self.errback = self._task("errback", lambda _, task_id: self._note("errback", task_id))
        self.become = self._task("become", lambda task, signature: task.replace(app.signature(signature)))

    def _task(self, name, function, **options):
        def run(task, *args):
            return function(task, *args)

        return Celery.task(self.app, run, name=name, bind=True, shared=False, **options)

    def _value(self, _task, *args):
        if args[-1] in list(self.broken):
            raise OSError(f"{args[-1]} is down")
        return self._note("value", args[-1])

    def _note(self, name, value):
        self.runs.append((name, value))
        return value

    def ran(self, name):
        return [value for task, value in self.runs if task == name]

    def work(self, tenant="default"):
        while self._run_slices(tenant) or self._run_messages():
            pass

    def _run_slices(self, tenant):
        outbox = self.app.outbox
        marks = (str(StoredQueue("celery").large), str(StoredQueue("celery", is_paged=True)))
        marked = [queue for queue in outbox.store.maintenance.due_queues() if queue.startswith(marks)]
        return sum(outbox.run_slice(tenant, queue=queue).claimed for queue in ("", *marked))

    def _run_messages(self):
        messages = published(self.app)
        for message in messages:
            args, kwargs, embedded = message.payload
            request = {**message.headers, **embedded, "delivery_info": {}}
            task = self.app.tasks[request["task"]]
            build_tracer(task.name, task, app=self.app)(request["id"], args, kwargs, request)
        return messages

    def effect_id(self, task_id):
        return f"default|#task|{task_id}"

    def unfinished(self):
        counts = self.app.outbox.tenant("default").part(MongoAdministeredEffects).counts()
        return {state: count for state, count in counts.items() if not state.startswith("done")}
