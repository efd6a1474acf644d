"""The result backend of an app under the test kit."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from celery.backends.cache import CacheBackend

from outbox_core.tasks import internals
from outbox_core.tasks.canvas.backend import extend_backend
from outbox_core.tasks.results import OutboxBackend

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def results_in_memory(app: Any) -> Iterator[None]:  # noqa: ANN401 - a Celery app
    """Give the app an empty in-memory result backend during the block, in every thread."""
    internals.protect_request_stacks()
    if (app.backend_cls or app.conf.result_backend) == "outbox":
        backend = OutboxBackend(app)
    else:
        backend = CacheBackend(app, backend="memory")
        backend.client.cache = {}
    with internals.using_backend(app, extend_backend(backend)):
        yield
