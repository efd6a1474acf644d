"""The Celery app and the journals that the workers and the sending application share."""

import os
import time
from functools import cached_property
from pathlib import Path

from celery import Celery, Task
from pymongo import MongoClient

from outbox_core import DurableTask, install
from tests.chaos.bystanders.real_environment import RealEnvironment
from tests.chaos.journal import append_line, read_lines

ORDINARY_TASK = "ordinary"
RESULTS = ("mongodb", "ignored", "redis")

_OWN_CLIENT_TIMEOUT_MS = 5_000
_PACE_S = 10
"""The pause between two rounds of bystanders. The load is light, so that delays come from the faults."""


class SilenceEnvironment(RealEnvironment):
    """Builds an app with Celery's default settings from the process's variables."""

    def __init__(self):
        self.folder = Path(os.environ["OUTBOX_TEST_FOLDER"])
        broker_url = os.environ["CHAOS_BROKER_URL"]
        results = os.environ["CHAOS_RESULTS"]
        backend = {"mongodb": "outbox", "ignored": None, "redis": broker_url}[results]
        self.app = Celery("silence", broker=broker_url, backend=backend, task_cls=DurableTask)
        self.app.conf.task_ignore_result = results == "ignored"
        install(self.app)
        super().__init__(self.app, self.folder, pace_s=_PACE_S)
        self._ordinary_runs = self.folder / "ordinary"

        @self.app.task(name=ORDINARY_TASK, base=Task, bind=True, shared=False, ignore_result=True)
        def ordinary(task, sent_at):
            append_line(self._ordinary_runs, [task.request.hostname.partition("@")[0], sent_at, time.time()])

    @cached_property
    def database(self):
        """The application's own client has a timeout, so that a longer wait is the outbox's."""
        client = MongoClient(os.environ["OUTBOX_MONGO_URL"], appname=self.client_name, timeoutMS=_OWN_CLIENT_TIMEOUT_MS)
        return client[os.environ["OUTBOX_MONGO_DB"]]

    def first_ordinary_runs(self, sent_since):
        """Return when each worker first ran an ordinary task that was sent at or after this time."""
        first = {}
        for worker, sent_at, ran_at in read_lines(self._ordinary_runs, 0)[0]:
            if sent_at >= sent_since:
                first.setdefault(worker, ran_at)
        return first
