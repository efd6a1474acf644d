"""An application that runs generated programs. With `allow`, a driver may retry any failed task."""

import os
from pathlib import Path

from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.tasks.steps.api import Steps
from tests.tasks.steps.interpreter import FileLedger, register_with_files

LONG_STEPS = 60


def create(broker_url, folder, settings=None):
    app = Celery("site", broker=broker_url, task_cls=DurableTask, set_as_current=False)
    is_0_7 = not hasattr(Steps, "using")  # That release needs `strict` for today's defaults.
    install(app, settings, strict="0.7" if is_0_7 else False, allow=["handled-step-retried", "worker-needs-upgrade"])
    register_with_files(app, folder)

    @app.task(name="give_back", shared=False)
    def give_back(name):
        FileLedger(Path(folder, "undos.ledger")).write("undone", name=name)

    @app.task(name="long", bind=True, shared=False)
    def long(self, call):
        ledger = FileLedger(Path(folder, "long.ledger"))
        for index in range(LONG_STEPS):
            self.step.run("item", lambda index=index: ledger.write("began", call=call, index=index))
        self.step.wait_for("go")

    return app


if "OUTBOX_TEST_WORKFLOWS" in os.environ:
    app = create(os.environ["OUTBOX_BROKER_URL"], os.environ["OUTBOX_TEST_WORKFLOWS"])
