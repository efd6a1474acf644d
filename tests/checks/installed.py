"""An app whose tasks are all durable, and the result of its checks in `doctor`."""

from contextlib import closing, contextmanager

from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.operations.health.doctor import Doctor


@contextmanager
def installed(settings, **options):
    app = Celery("test", broker="memory://", backend="outbox", task_cls=DurableTask, set_as_current=False)
    with closing(install(app, settings, **options)):
        yield app


def doctors_checks(outbox):
    """Return doctor's result for the checks, or None if they all pass."""
    results = dict(Doctor(outbox, "worker", lambda _: []).results())
    assert "further checks" not in results
    return results.get("checks")
