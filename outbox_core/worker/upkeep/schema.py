"""Apply the schema steps that a worker does not need, while it runs tasks."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.engine.run.loop import Loop
from outbox_core.errors import AccessDeniedError, ConfigurationError, OutboxError, UnreachableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.observers.postgres.store import PostgresMaintenance
    from outbox_core.schema.steps import MongoSchema


_RETRY_S = 5.0
_REBUILD_S = 60.0
"""A failed build may have read the whole collection, so it is not repeated at once."""

_log = logging.getLogger("outbox.schema")


def schema_completion_loop(schema: MongoSchema | PostgresMaintenance) -> Loop:
    """Return a loop that applies a database's remaining steps, and then ends."""

    def apply() -> float:
        try:
            if steps := schema.ensure_schema():
                _log.info("schema steps applied in the background: %s", ", ".join(steps))
        except UnreachableError:  # The worker's other threads report an outage.
            return _RETRY_S
        except (AccessDeniedError, ConfigurationError) as error:
            _log.warning("this worker cannot complete the schema (%s); run `outbox schema`", error)
        except OutboxError as error:
            _log.warning("completing the schema failed and will be retried: %s", error)
            return _REBUILD_S
        loop.stop()
        return 0.0

    loop = Loop("completing the schema", apply)
    return loop


def after_step(schema: MongoSchema, name: str, work: Callable[[], float]) -> Callable[[], float]:
    """Return a loop's step that does no `work` until the schema step `name` has been applied by any process."""
    is_applied = False

    def step() -> float:
        nonlocal is_applied
        is_applied = is_applied or name not in schema.pending_schema()
        return work() if is_applied else _RETRY_S

    return step
