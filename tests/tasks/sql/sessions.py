"""An application that only sends calls, and a reader of the rows that it has stored."""

import json
from contextlib import closing, contextmanager

from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings


@contextmanager
def sender(postgres_url, *, broker="memory://", backend=None, **settings):
    """Yield a task of an app that has no MongoDB, unless the settings name one."""
    app = Celery("sender", broker=broker, backend=backend, task_cls=DurableTask, set_as_current=False)

    @app.task(name="add", shared=False)
    def add(*_):
        pass

    with closing(install(app, Settings(postgres_url=postgres_url, **settings))) as outbox:
        if postgres_url:
            outbox.require_postgres_schema()
        yield add


def stored(connection):
    """Return the first argument of each visible call, and the value of each signal."""
    rows = [json.loads(text) for (text,) in connection.execute("SELECT payload FROM outbox.calls ORDER BY id")]
    return [
        json.loads(row["signal"][3]) if "signal" in row else json.loads(row["calls"][0]["message"])["args"][0]
        for row in rows
    ]
