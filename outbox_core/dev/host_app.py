"""The application's own Celery app, as `outbox dev --app` runs it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from celery.app.utils import find_app

from outbox_core.errors import ConfigurationError
from outbox_core.handlers import load_bots, registry


@dataclass(frozen=True, slots=True)
class HostApp:
    """An app's `celery -A` argument, the queues that its configuration names, and whether it keeps results in Redis."""

    name: str
    queues: tuple[str, ...]
    redis_results: bool

    def environment(self, stack: Mapping[str, str]) -> dict[str, str]:
        """Rename the stack's broker variable to those that override an app's configuration."""
        variables = dict(stack)
        url = variables.pop("OUTBOX_BROKER_URL")
        return {**variables, "CELERY_BROKER_URL": url, **({"CELERY_RESULT_BACKEND": url} if self.redis_results else {})}


def import_app(name: str) -> Any:  # noqa: ANN401 - Celery has no type annotations
    """Import an app as `celery -A` does. Raises ConfigurationError if that fails or it has no outbox."""
    try:
        app = find_app(name)
        app.loader.import_default_modules()
        app.amqp.flush_routes()
        app.finalize()
    except Exception as error:
        raise ConfigurationError(f"--app {name} does not load: {type(error).__name__}: {error}") from error
    if not hasattr(app, "outbox"):
        raise ConfigurationError(f"--app {name} has no outbox; call install(app) where the app is created")
    return app


def load_app(name: str) -> HostApp:
    """Import an app and find its queues. Raises ConfigurationError."""
    app = import_app(name)
    load_bots(app.outbox.settings.bots)
    tables = [table for table in app.amqp.routes if hasattr(table, "patterns")]
    routes = [route for table in tables for route in (*table.map.values(), *table.patterns.values())]
    named = [route.get("queue") if isinstance(route, Mapping) else route for route in routes]
    named += [getattr(task, "queue", None) for task in app.tasks.values()]
    named += [bot.flow.queue or None for bot in registry]
    queues = {queue.alias or queue.name for queue in app.amqp.queues.values()}
    queues |= {queue for queue in named if isinstance(queue, str)}
    return HostApp(name, tuple(sorted(queues)), str(app.conf.result_backend).startswith("redis"))
