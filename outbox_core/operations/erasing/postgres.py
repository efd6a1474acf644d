"""Check that an erasure reaches the PostgreSQL that the workers use."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.workers import current_workers
from outbox_core.errors import InvalidInputError, TransientError
from outbox_core.operations.relay import backlog_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.workers import Worker
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.tasks.sql.receipts import Receipts
    from outbox_core.telemetry.metrics import RelayBacklog

_RELAY_WAIT_S = 3.0
_RELAY_POLL_S = 0.1
_OVERRIDE = "to erase the rest, add --without-postgres"
_LEFT = "it may still have waiting calls, results of run_once and observers' rows"


@dataclass(frozen=True, slots=True)
class PostgresAccess:
    """What an erasure uses of PostgreSQL. `notes` says what is left out or cannot be checked."""

    clock: Clock
    receipts: Receipts | None = None
    read_backlog: Callable[[], RelayBacklog | None] | None = None
    notes: tuple[str, ...] = ()
    is_skipped: bool = False

    def await_relay(self) -> str:
        """Wait briefly until the rows that are in PostgreSQL now have been relayed. Returns "", or what still waits."""
        clock = self.clock
        began = clock.monotonic()
        while True:
            waited_s = clock.monotonic() - began
            backlog = self.read_backlog() if self.read_backlog else None
            if backlog is None or (not backlog.error and backlog.oldest.total_seconds() <= waited_s):
                return ""
            if backlog.error or waited_s >= _RELAY_WAIT_S:
                return backlog_text(backlog)
            clock.sleep(_RELAY_POLL_S)

    def require_relayed(self, what: str) -> None:
        """Like `await_relay`, but raise TransientError, because the waiting rows may hold the data too."""
        if waiting := self.await_relay():
            raise TransientError(f"{what} cannot be erased until a worker has caught up: {waiting}")


def reach_postgres(outbox: OperatorMethods, *, optional: bool = False) -> PostgresAccess:
    """Raises InvalidInputError or TransientError if the workers' PostgreSQL cannot be reached, unless `optional`."""
    settings = outbox.settings
    clock = outbox.runtime.clock
    workers = current_workers(outbox.store.workers.all()) if settings.uses_mongo else []
    examples = {worker.postgres: worker for worker in workers}.values()
    notes = tuple(filter(None, (_difference(one, settings.postgres_location, optional=optional) for one in examples)))
    backlog = outbox.relay_backlog()
    error = backlog.error if backlog else ""
    if error and optional and settings.uses_mongo:
        return PostgresAccess(
            clock, notes=(*notes, f"PostgreSQL cannot be read, and {_LEFT}: {error}"), is_skipped=True
        )
    if error and any(worker.postgres for worker in workers):
        raise TransientError(f"nothing was erased, because PostgreSQL cannot be read ({error}); {_OVERRIDE}")
    return PostgresAccess(clock, outbox._receipts, outbox.relay_backlog, notes)  # noqa: SLF001 - not for users


def _difference(worker: Worker, own: str, *, optional: bool) -> str:
    """Return a note if a worker may use another PostgreSQL than this process. Raises if it does, unless `optional`."""
    if not worker.postgres or worker.postgres == own:
        return ""
    schema = worker.postgres.rpartition("@")[0]
    uses = f"worker {worker.name} uses the PostgreSQL schema {schema}"
    if schema == own.rpartition("@")[0]:  # One of the two may connect through a pooler.
        return f"{uses} at another address; if that is another server, {_LEFT}"
    if optional:
        return f"{uses}, and {_LEFT}"
    raise InvalidInputError(
        f"nothing was erased, because {uses}, and this process does not; "
        f"set OUTBOX_POSTGRES_URL as for that worker or, {_OVERRIDE}"
    )
