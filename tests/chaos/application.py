"""An application's own Celery app with the outbox installed, and its durable tasks."""

import os
import time
from types import SimpleNamespace

from celery import Celery
from celery.exceptions import TimeLimitExceeded
from pymongo.errors import PyMongoError

from outbox_core import DurableTask, Match, install
from outbox_core.tasks.current import current_attempt
from tests.chaos.journal import TRANSACTIONAL_LIMIT, first_time, note
from tests.chaos.published import WRITTEN
from tests.chaos.tasks import COMMITTED, TENANT
from tests.chaos.unique import note_run
from tests.chaos.workflows import SIGNALS, STEPS, note_step

app = Celery("chaos", broker=os.environ["CHAOS_BROKER_URL"])
app.conf.update(broker_connection_max_retries=None, broker_channel_error_retry=True, worker_proc_alive_timeout=30)
install(app)


def _run(task):
    return SimpleNamespace(effect_id=f"{TENANT}|#task|{task.request.id}", attempt=task.request.retries + 1)


@app.task(name="sleep", base=DurableTask, bind=True)
def sleep(self, seconds=0.1):
    note("start", _run(self))
    time.sleep(seconds)
    note("end", _run(self))


@app.task(name="retry", base=DurableTask, bind=True)
def retry(self):
    note("start", _run(self))
    if first_time(self.request.id):
        note("failed", _run(self))
        raise self.retry(countdown=1)
    note("end", _run(self))


class RetriedAtItsLimit(DurableTask):
    """A process that is paused for longer than the time limit fails its task, as in Celery."""

    def on_failure(self, error, *_):
        if isinstance(error, TimeLimitExceeded):
            self.retry(countdown=0, throw=False)


@app.task(name="commit", base=RetriedAtItsLimit, bind=True, transactional=True, time_limit=TRANSACTIONAL_LIMIT.seconds)
def commit(self):
    note("start", _run(self))
    self.transaction.database[COMMITTED].insert_one({"task_id": self.request.id}, session=self.transaction.session)
    time.sleep(0.03)
    note("end", _run(self))


def _subscriber(self, event):
    written, session = self.transaction.database[WRITTEN], self.transaction.session
    key = {"task": self.name, "tenant": self.tenant, "subject": event["subject"]}
    later = written.find_one({**key, "seq": {"$gt": event["seq"]}}, session=session)
    written.insert_one(
        {**key, "order": event["event_id"], "seq": event["seq"], "overtaken": bool(later)}, session=session
    )
    time.sleep(0.01)


_SUBSCRIBED = {
    "on": Match(types=["chaos.placed"]),
    "base": RetriedAtItsLimit,
    "bind": True,
    "transactional": True,
    "time_limit": TRANSACTIONAL_LIMIT.seconds,
    "autoretry_for": (PyMongoError,),
    "max_retries": None,
    "default_retry_delay": 1,
}
app.task(_subscriber, name="bill", **_SUBSCRIBED)
app.task(_subscriber, name="book", ordering_key=lambda event: event["subject"], **_SUBSCRIBED)


def _commit_once(transaction, what):
    transaction.database[COMMITTED].insert_one({"task_id": what}, session=transaction.session)
    time.sleep(0.03)


@app.task(name="label", base=DurableTask, bind=True)
def label(self, order_id):
    self.step.transaction("print", lambda transaction: _commit_once(transaction, f"{order_id}:label"))
    return order_id


@app.task(name="order", base=DurableTask, bind=True)
def order(self):
    """A step's function returns the number of its claim, so the journal shows which run's result was stored."""
    order_id = self.request.id
    claim = current_attempt.get().run.effect.claims
    first, last = STEPS

    def work(name):
        note_step("ran", order_id, name, claim)
        time.sleep(0.05)
        return claim

    note_step("saw", order_id, first, self.step.run(first, work, first))
    self.step.transaction("reserve", lambda transaction: _commit_once(transaction, f"{order_id}:reserve"))
    self.step.sleep("cool-off", 1)
    note_step("saw", order_id, "signals", [self.step.wait_for("item") for _ in SIGNALS])
    note_step("saw", order_id, "label", self.step.call("label", label.s(order_id)))
    note_step("saw", order_id, last, self.step.run(last, work, last))


@app.task(name="reindex", base=DurableTask, unique_key=lambda document, *_: document, debounce=1, debounce_max=2)
def reindex(document, version, token):
    note_run("reindex", document, [version, token])
    time.sleep(0.05)


@app.task(name="refresh", base=DurableTask, bind=True, unique_key=lambda key: key)
def refresh(self, key):
    note_run("refresh", key, self.request.id)
    time.sleep(0.05)
