"""A deployment on the test kit with something for every page and action of the tab."""

from contextlib import suppress

from celery import group

from outbox_core import AskRefusedError, DefinitiveError, DurableTask, Limit, Match, NoReplyYetError
from outbox_core.engine.model.workers import WorkerReport
from tests.flower.documents import OPERATOR, booking
from tests.harness.lifecycle import begun, tell_many
from tests.harness.surroundings import as_observed


def echo(text):
    return text


class Everything:
    """`word` is a part of each name, argument, tag and error, and is cut to fit where it must be."""

    def __init__(self, documents, word):
        self.documents = documents
        self.outbox = documents.outbox
        self.word = word
        self.name = self.tenant = word[:56]
        self._define(documents.process.app)
        self._workflows()
        self._events()
        self._calls()
        self._worker()

    def _define(self, app):
        word = self.word
        plan = Limit(self.name, rate_limit="1/h", per_key=True)

        def task(name, **options):
            return app.task(name=f"{name}.{self.name}", base=DurableTask, shared=False, **options)

        @task("failing")
        def failing(text):
            raise KeyError(text)

        @task("chat", bind=True)
        def chat(task, _text):
            task.step.set_progress(word)
            while signal := task.step.receive(self.name, [self.name, "ignore", "refuse"], timeout="1d"):
                if signal.name != "ignore":
                    task.step.reply(signal, **({"error": word} if signal.name == "refuse" else {"value": word}))

        @task("subscriber", on=Match(types=[self.name]))
        def subscriber(_event):
            raise DefinitiveError(word)

        self.failing = failing
        self.chat = chat
        self.echo = task("echo")(echo)
        self.paused = task("paused")(echo)
        self.limited = task("limited", limit=plan.using(key=lambda text: text[:100]))(echo)
        app.conf.beat_schedule = {self.name: {"task": "plain." + self.name, "schedule": 60, "args": [word]}}

    def _workflows(self):
        documents = self.documents
        documents.broken.add(self.word)
        documents.release(booking(documents, lambda step: step.run(self.name, documents.work, self.word)))
        documents.process.apply_async(task_id="booked")
        documents.kit.drain_and_run_all()
        documents.skip_review()
        self.chat.apply_async([self.word], task_id="chat")
        for name in (self.name, "refuse", "ignore", "unknown"):
            with suppress(AskRefusedError, NoReplyYetError):
                self.outbox.ask("chat", name, self.word, signal_id=f"{name[:10]}-{self.name}")
        assert self.outbox.task("chat").task.state == "suspended"

    def _events(self):
        outbox = self.outbox
        outbox.declare_subscriptions()
        outbox.publish("unmatched", {}, event_id="spare", tenant=self.tenant)
        outbox.publish(self.name, {"text": self.word}, subject=self.name, event_id=self.name, tenant=self.tenant)
        self.documents.kit.drain_and_run_all()
        outbox.subscribe(self.tenant, self.name, self.echo, args_var="text", types=[self.name])
        outbox.schedule(self.tenant, self.name, cron="0 0 1 1 *", type=self.name)
        outbox.schedule_task(self.name, self.echo.s(self.word), every=3_600, tenant=self.tenant)
        store = outbox.tenant("acme")
        as_observed(store).consumers.dead_letter(
            begun(store), tell_many(store, 2)[0], read=0, attempts=10, failure_class=self.name
        )

    def _calls(self):
        word = self.word
        options = {"tenant": self.tenant, "tags": {self.name[:40]: self.name}}
        self.outbox.pause_tasks(self.paused.name, by=self.name, why=word[:300])
        self.paused.apply_async([word], task_id="paused", **options)
        self.failing.apply_async([word], task_id="failed", **options)
        self.echo.apply_async([word], task_id="done", **options)
        self.echo.apply_async([word], task_id="later", countdown=3_600, queue=self.name, **options)
        self.echo.apply_async([word], task_id=self.name, countdown=3_600, **options)
        group(self.failing.s(word).set(**options) for _ in range(30)).apply_async(task_id="group")
        for task_id in ("first", "limited"):
            self.limited.apply_async([word], task_id=task_id)
            self.documents.kit.drain_and_run_all()
        self.outbox.set_limit(self.name, key="other", rate_limit="2/h", by=OPERATOR["by"], why=word[:300])

    def _worker(self):
        names = {"worker_id": self.name, "name": self.name, "queues": [self.name], "default_queue": "celery"}
        self.outbox.store.workers.record(WorkerReport(**names, tasks=[], pool="solo", concurrency=1, running=0))
