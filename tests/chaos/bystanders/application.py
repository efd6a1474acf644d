"""The Celery app of a chaos run with bystanders, with default settings."""

import os
from pathlib import Path

from celery import Celery

from outbox_core import DurableTask, install
from tests.chaos.bystanders.real_environment import RealEnvironment

app = Celery("bystanders", broker=os.environ["CHAOS_BROKER_URL"], backend="outbox", task_cls=DurableTask)
install(app)
environment = RealEnvironment(app, Path(os.environ["OUTBOX_TEST_FOLDER"]))
