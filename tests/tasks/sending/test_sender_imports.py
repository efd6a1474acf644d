"""A process that only defines and sends tasks loads little."""

import subprocess
import sys

SENDER = """
import sys
from celery import Celery
from outbox_core import DurableTask, install
app = Celery("shop")
install(app)
@app.task(base=DurableTask)
def nothing(): pass
app.finalize()
print(*sys.modules)
"""
UNUSED = (
    "pymongo",
    "bson",
    "cronsim",
    "cloudevents",
    "httpx",
    "rich",
    "structlog",
    "flower",
    "celery.app.control",
    "celery.worker.components",
    "outbox_core.cli",
    "outbox_core.common.libraries",
    "outbox_core.common.private_names",
    "outbox_core.worker.celery.runs",
    "outbox_core.engine.model.workers",
    "outbox_core.stores",
    "outbox_core.sources",
    "outbox_core.telemetry.task_runs",
    "outbox_core.events.drain",
    "outbox_core.engine.dispatch.dispatcher",
    "outbox_core.operations.explain",
)


def test_creating_an_app_loads_no_store_worker_or_operator_tool():
    done = subprocess.run([sys.executable, "-c", SENDER], capture_output=True, text=True, check=True)
    loaded = done.stdout.split()
    assert "outbox_core.tasks.task" in loaded
    assert [name for name in loaded if name.startswith(UNUSED)] == []
