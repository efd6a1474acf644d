"""An application's own Celery app with the outbox installed, and its durable tasks."""

import os
import time
from types import SimpleNamespace

from celery import Celery

from outbox_core import DurableTask, install
from tests.chaos.journal import TRANSACTIONAL_LIMIT, first_time, note
from tests.chaos.tasks import COMMITTED, TENANT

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


@app.task(name="commit", base=DurableTask, bind=True, transactional=True, time_limit=TRANSACTIONAL_LIMIT.seconds)
def commit(self):
    note("start", _run(self))
    self.transaction.database[COMMITTED].insert_one({"task_id": self.request.id}, session=self.transaction.session)
    time.sleep(0.03)
    note("end", _run(self))
