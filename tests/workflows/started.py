"""A workflow whose code a test sets, and the tasks that it starts."""

from tests.workflows.releases import Service


class Order(Service):
    """`job(what, seconds)` is the signature of a task that sleeps, and then does `what` unless that is broken."""

    def __init__(self, flows, kit, **options):
        super().__init__(flows, **options)
        self.kit = kit
        self.broken = flows.broken

        def job(task, what, seconds=60):
            task.step.sleep("work", seconds)
            return task.step.run("do", flows.do, what)

        self.job = flows.flow(job).s
        self.quick = flows.value.s

    def run(self, code, duration="1h"):
        """Start the workflow, let time pass, and return its result or its error."""
        self.start(code)
        return self.after(duration)

    def after(self, duration="1h"):
        self.kit.run_for(duration)
        return self.task.AsyncResult("one").result
