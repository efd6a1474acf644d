"""The Celery application of this peer, loaded by its sender, its relay and its worker."""

from __future__ import annotations

import os

from django_celery_outbox import OutboxCelery

from benchmarks.ledger import count
from benchmarks.peers.sql_sender import BROKER

app = OutboxCelery("bench", broker=os.environ[BROKER])
app.conf.update(task_acks_late=True, task_ignore_result=True)
job = app.task(name="job")(count)
