"""Remove results from an app's result backends, other than the backend "outbox"."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery.backends.base import DisabledBackend

from outbox_core.errors import TransientError
from outbox_core.tasks.awaiting import replies_by_message
from outbox_core.tasks.periodic.stored import digest
from outbox_core.tasks.redis_results import RedisResults
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.service import address_of, app_id

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta


def other_backends(app: Any) -> dict[str, Any]:
    """Return the backends of an app and its tasks that keep results outside the outbox, by their digests."""
    backends = {app.backend, *(task.backend for task in list(app.tasks.values()))}
    return {_digest(app, backend): backend for backend in backends if _keeps_results(backend)}


def forget_results(app: Any, wanted: str, task_ids: Sequence[str]) -> None:
    """Forget results in the backend with the digest `wanted` or, if that is "", in all. Raises the backend's errors."""
    backends = other_backends(app)
    if wanted and wanted not in backends:
        raise TransientError("this worker does not use the result backend that has these results")
    for backend in [backends[wanted]] if wanted else backends.values():
        if isinstance(backend, RedisResults):
            backend.forget_with_deadline(task_ids)
        else:
            for task_id in task_ids:
                backend.forget(task_id)


def result_outlasts(task: Any, keep: timedelta) -> bool:
    """Return whether a task's result stays in another backend after its call has been kept for `keep`."""
    if task.ignore_result or not _keeps_results(task.backend):
        return False
    expires_s = task.backend.prepare_expires(None)
    return not expires_s or expires_s > keep.total_seconds()


def _keeps_results(backend: Any) -> bool:
    return not isinstance(backend, OutboxBackend | DisabledBackend) and not replies_by_message(backend)


def _digest(app: Any, backend: Any) -> str:
    """The app counts too, because a backend such as Django's has no URL."""
    addresses = sorted(map(address_of, str(backend.url or "").split(";")))
    return digest(app_id(app), type(backend).__name__, str(getattr(backend, "task_keyprefix", "")), *addresses)
