"""Find the task of a stored call in a Celery app."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.ids import task_bot_id
from outbox_core.running.worker_state import WorkerState
from outbox_core.tasks.registry import handlers_of
from outbox_core.tasks.sending.routing import default_queue_of
from outbox_core.tasks.sending.selection import can_run_stored, patterns_of, stored_names
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.workers import Service
    from outbox_core.running.handler import Handler
    from outbox_core.tasks.periodic.stored import Definition


class AppTasks(WorkerState):
    """The durable tasks of a Celery app."""

    def __init__(self, app: Any) -> None:
        super().__init__()
        self.app = app
        self._handlers: dict[str, Handler] = {}
        self._keys: tuple[object, list[str]] = (None, [])

    def decode(self, message: str) -> dict[str, Any]:
        """Return the fields of a stored call. Raises ContentDisallowed unless the app accepts its format."""
        return decode_message(message, self.app, "json")

    def get(self, bot_id: str, /) -> Handler | None:
        """Return the handler of the task with this bot id, or None. `durable=` decides only what is stored."""
        if bot_id not in self._handlers:
            from outbox_core.running.handler import Handler  # noqa: PLC0415 - a sender runs no task

            for name, task in list(self.app.tasks.items()):
                if task_bot_id(name) == bot_id and can_run_stored(task):
                    self._handlers[bot_id] = Handler(task, self)
        return self._handlers.get(bot_id)

    def keys(self) -> list[str]:
        """Return the bot ids of the application's tasks that have stored calls."""
        counts = (len(self.app.tasks), len(self._handlers), len(patterns_of(self.app)))
        if self._keys[0] != counts:
            self._keys = (counts, list(map(task_bot_id, stored_names(self.app))))
        return self._keys[1]

    @property
    def default_queue(self) -> str:
        """The name of the app's default queue."""
        return default_queue_of(self.app)

    @property
    def service(self) -> Service:
        """The app's service."""
        from outbox_core.tasks.service import service_of  # noqa: PLC0415 - a sender does not need it

        return service_of(self.app)

    @property
    def ordinary(self) -> set[str]:
        """The bot ids that the app's other tasks would have."""
        return {task_bot_id(name) for name, task in self.app.tasks.items() if not is_durable(task)}

    @property
    def backends(self) -> tuple[str, ...]:
        """The digests of the app's result backends other than "outbox"."""
        from outbox_core.tasks.forgetting import other_backends  # noqa: PLC0415 - a sender does not need it

        return tuple(sorted(other_backends(self.app)))

    @property
    def with_lasting_results(self) -> tuple[str, ...]:
        """The bot ids of the tasks whose results expire later than their calls."""
        from outbox_core.tasks.forgetting import result_outlasts  # noqa: PLC0415 - a sender does not need it

        handlers = cast("dict[str, Handler]", handlers_of(self))
        return tuple(bot_id for bot_id, one in handlers.items() if result_outlasts(one.task, one.keep))

    def forget_results(self, backend: str, task_ids: Sequence[str]) -> None:
        """Forget results in one of `backends` or, for "", in all."""
        from outbox_core.tasks.forgetting import forget_results  # noqa: PLC0415 - a sender does not need it

        forget_results(self.app, backend, task_ids)

    def define_schedule(self, name: str, signature: Any, **options: Any) -> Definition:
        """Return what `Outbox.schedule_task` stores. `Outbox` itself cannot import Celery."""
        from outbox_core.tasks.periodic.defining import define  # noqa: PLC0415 - it loads cronsim

        return define(self.app, name, signature, **options)
