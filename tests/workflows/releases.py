"""A task whose code a test can replace, as a release does."""

from datetime import timedelta

from outbox_core import install

OPERATOR = {"by": "operator", "why": "a test"}


class Service:
    """`release` sets the function of the task `process`, which takes `self.step`."""

    def __init__(self, flows, *, allow=(), is_async=False, **options):
        self.flows = flows
        self.outbox = install(flows.app, allow=allow)
        self._code = None

        def process(task):
            return self._code(task.step)

        async def process_async(task):
            return await self._code(task.step)

        function = process_async if is_async else process
        self.task = type(flows.app).task(flows.app, function, name="process", bind=True, shared=False, **options)

    def release(self, code):
        self._code = code

    def start(self, code, task_id="one"):
        self.release(code)
        self.task.apply_async(task_id=task_id)
        self.flows.work()

    def do(self, step, name, value=None):
        return step.run(name, self.flows.do, value or name)

    def signal(self, name, value=None):
        self.outbox.signal("one", name, value)
        self.flows.work()

    def resume(self):
        """Run the task now, whatever it waits for."""
        effects = self.outbox.store.database["trigger_effects"]
        due = self.outbox.store.maintenance.now() - timedelta(seconds=1)
        effects.update_many({"state": "pending"}, {"$set": {"not_before": due}})
        self.flows.work()

    def change(self, action, **options):
        report = self.outbox.find_tasks("one").change(action, **OPERATOR, **options)
        self.flows.work()
        return report

    @property
    def done(self):
        return self.flows.ran("value")

    @property
    def state(self):
        return str(self.outbox.task("one").task.state)

    @property
    def row(self):
        effect_id = self.flows.effect_id("one")
        return self.outbox.tenant("default").effects.stored([effect_id])[effect_id]

    @property
    def held_at(self):
        return self.row.open_wait.held_at if self.row.open_wait else ""

    @property
    def error(self):
        return self.row.document.get("last_error", "")

    def edit(self, update):
        self.outbox.store.database["trigger_effects"].update_one({"_id": self.row.effect_id}, update)
