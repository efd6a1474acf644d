"""What workers record about themselves. Only operators and alarms read it; no claim depends on it."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

RECORD_INTERVAL = timedelta(seconds=10)
SILENT_AFTER = 3 * RECORD_INTERVAL
WORKER_TTL = timedelta(days=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerReport:
    """A worker's description of itself. `name` is Celery's node name, and `worker_id` is stored with its claims.

    `queues` are those that it consumes now. `tasks` are the stored names of its durable tasks. `running` also counts
    ordinary tasks.
    """

    worker_id: str
    name: str
    queues: Sequence[str]
    default_queue: str
    tasks: Sequence[str]
    pool: str
    concurrency: int
    running: int
    stopped: bool = False

    def consumes(self, queue: str) -> bool:
        """Return whether the worker takes a queue's tasks. "" is the default queue."""
        return (queue or self.default_queue) in self.queues


@dataclass(frozen=True, slots=True, kw_only=True)
class Worker(WorkerReport):
    """A worker's last report. It is `alive` unless it has `stopped`, or has been silent for SILENT_AFTER."""

    started_at: datetime
    seen_at: datetime
    alive: bool


class WorkerStore(Protocol):
    """Every call may raise TransientError."""

    def record(self, report: WorkerReport) -> None:
        """Store a report with the server time, for WORKER_TTL."""

    def all(self) -> Sequence[Worker]:
        """Return the readable records by name, and those of one name oldest first."""


def current_workers(workers: Sequence[Worker]) -> list[Worker]:
    """Leave out each worker that is gone, if another has since taken its name."""
    latest = {worker.name: worker for worker in workers}
    return [worker for worker in workers if worker.alive or latest[worker.name] is worker]


def node_name(workers: Sequence[Worker], worker_id: str) -> str:
    """Return Celery's name for the worker that made a claim, or its id if it is not listed."""
    return next((worker.name for worker in workers if worker.worker_id == worker_id), worker_id)
