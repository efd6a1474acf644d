"""Workflows for the tests of the tree, which run on the test kit."""

from celery import group

from outbox_core import DurableTask, install

OPERATOR = {"by": "ann", "why": "the service is back"}


class Documents:
    """The task `process` runs the function that `release` was given last. `translate` fails for `broken` pages."""

    def __init__(self, app, kit, *, allow=()):
        self.outbox = install(app, allow=allow)
        self.kit = kit
        self.broken = set()
        self.code = None

        @app.task(name="docs.process", base=DurableTask, bind=True, shared=False)
        def process(task, **_):
            return self.code(task.step)

        @app.task(name="docs.translate", base=DurableTask, shared=False)
        def translate(page):
            return self.work(page)

        self.process = process
        self.translate = translate

    def work(self, page):
        if page in self.broken:
            raise ConnectionError(f"page {page} is unreadable")
        return page

    def pages(self, count, **options):
        return group(self.translate.s(page).set(task_id=f"page-{page}", **options) for page in range(count))

    def release(self, code):
        self.code = code

    def start(self, code, **kwargs):
        self.release(code)
        self.process.apply_async(kwargs=kwargs, task_id="one")
        self.kit.drain_and_run_all()

    def change(self, task_id, action):
        self.outbox.find_tasks(task_id).change(action, **OPERATOR)
        self.kit.drain_and_run_all()

    def translating(self, count, **options):
        """Return a workflow that calls a group."""

        def code(step):
            step.run("split", dict, pages=count)
            step.call("fetch", self.translate.s("cover"))
            step.call("translate", self.pages(count, **options))
            step.run("deliver", self.work, "deliver")

        return code

    def looping(self, turns, *, waits_in=(), tools=2):
        """Return an agent's loop. Each turn asks a model, may wait for an approval, and calls tools in parallel."""

        def code(step):
            step.run("load", dict, messages=3)
            for turn in range(1, turns + 1):
                step.run("model", self.work, f"thought {turn}")
                if turn in waits_in:
                    step.wait_for("approval")
                step.call("tools", group(self.translate.s(f"{turn}.{tool}") for tool in range(tools)))
            step.run("answer", self.work, "answer")

        return code

    def reviewing(self, step):
        step.run("ask", self.work, "ask")
        if step.wait_for("review"):
            step.run("pay", self.work, "pay")

    def paying(self, step):
        step.run("pay", self.work, "pay")

    def skip_review(self):
        """Resume a waiting task under a release that no longer waits."""
        self.start(self.reviewing)
        self.release(self.paying)
        self.change("one", "run")

    def state(self):
        return self.outbox.task("one").task.state


def booking(documents, then=lambda step: step.wait_for("go"), **options):
    def code(step):
        for name in ("room", "car"):
            step.add_undo(name, documents.translate.si(name), **options)
            step.run(name, str, name)
        then(step)

    return code
