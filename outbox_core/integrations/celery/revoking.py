"""Store revocations with their tasks. Celery keeps them only in workers' memory, and for three hours."""

from __future__ import annotations

import logging
import threading
from contextlib import closing
from typing import TYPE_CHECKING, Any

from celery.app.control import Control
from celery.utils.functional import maybe_list
from celery.utils.imports import symbol_by_name

from outbox_core.api import Outbox
from outbox_core.domain.errors import InvalidInputError, OutboxError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.domain.task import Revoked
    from outbox_core.settings import Settings

_logger = logging.getLogger("outbox.run")


class DurableControl(Control):
    """The `app.control` of an app with an outbox."""

    def revoke(self, task_id: Any, destination: Any = None, terminate: bool = False, *args: Any, **kwargs: Any) -> Any:  # noqa: FBT001, FBT002 - Celery's signature
        """Mark durable tasks as revoked, and tell the workers about the others."""
        task_ids, revoked = list(maybe_list(task_id) or ()), list["Revoked"]()
        try:
            revoked += self.app.outbox.revoke(*task_ids)
        finally:
            broadcast = kwargs.get("reply") or set(map(str, task_ids)) - {task.task_id for task in revoked}
            replies = super().revoke(task_id, destination, terminate, *args, **kwargs) if broadcast else None
        if terminate:
            _require_not_running(revoked)
        return replies

    def revoke_by_stamped_headers(self, *args: Any, **kwargs: Any) -> Any:
        """Revoke ordinary tasks by their stamps."""
        _logger.warning("revoke_by_stamped_headers does not affect durable tasks; revoke them by id")
        return super().revoke_by_stamped_headers(*args, **kwargs)


def extend_control(app: Any) -> None:
    """Make the app's `control` a DurableControl without creating it, which would load the configuration."""
    own = symbol_by_name(app.control_cls)
    if not issubclass(own, DurableControl):
        app.control_cls = DurableControl if own is Control else type(own.__name__, (DurableControl, own), {})
    if "control" in vars(app):
        app.control.__class__ = app.control_cls


def store_broadcast_revocations(settings: Settings) -> None:
    """Extend this worker's `revoke` command, for senders that have no outbox, such as `celery --broker URL flower`."""
    from celery.worker.control import Panel  # noqa: PLC0415 - only a worker needs it

    original = Panel.data["revoke"]

    def store(task_ids: Sequence[str], terminate: object) -> None:
        try:
            # A short-lived connection, because this process forks.
            with closing(Outbox.from_settings(settings)) as outbox:
                revoked = outbox.revoke(*task_ids)
            if terminate:
                _require_not_running(revoked)
        except OutboxError as error:
            _logger.warning("a revocation was not fully applied to durable tasks: %s", error)

    def revoke(state: Any, task_id: Any, **options: Any) -> Any:
        arguments = maybe_list(task_id) or (), options.get("terminate")
        threading.Thread(target=store, args=arguments, name="outbox-revoke", daemon=True).start()
        return original(state, task_id, **options)

    Panel.data["revoke"] = revoke


def _require_not_running(revoked: Sequence[Revoked]) -> None:
    if running := next((task for task in revoked if task.claimed), None):
        raise InvalidInputError(
            f"durable task {running.task_id} is running and cannot be terminated; it is revoked and will not run again"
        )
