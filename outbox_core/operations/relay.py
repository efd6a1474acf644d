"""The relay's backlog, and what an operator is told about it."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.errors import OutboxError
from outbox_core.operations.explain.history import span
from outbox_core.operations.health.store.write_probe import advice_on_workers
from outbox_core.telemetry.metrics import RelayBacklog

if TYPE_CHECKING:
    from outbox_core.operations.health.store.write_probe import MongoWriteProbe
    from outbox_core.tasks.sql.rows import SqlCalls

LATE = timedelta(seconds=10)

REMEDY = (
    "start a worker with both OUTBOX_MONGO_URL and OUTBOX_POSTGRES_URL, since one that lacks either never relays; "
    "if there is one, its log says whether MongoDB is down or it lacks SELECT or DELETE on the table of calls"
)


def read_backlog(calls: SqlCalls) -> RelayBacklog:
    """Return the backlog, or the reason why it cannot be read."""
    try:
        rows, oldest = calls.backlog()
    except OutboxError as error:
        return RelayBacklog(error=str(error))
    return RelayBacklog(rows=rows, oldest=oldest)


def backlog_text(backlog: RelayBacklog) -> str:
    """Describe the backlog in a clause."""
    if backlog.error:
        return f"the relay's backlog cannot be read: {backlog.error}"
    if not backlog.rows:
        return "no call waits in PostgreSQL for the relay"
    if backlog.rows == 1:
        return f"1 call waits in PostgreSQL for the relay, and is {span(backlog.oldest)} old"
    return f"{backlog.rows:,} calls wait in PostgreSQL for the relay, and the first is {span(backlog.oldest)} old"


def backlog_notice(backlog: RelayBacklog, probe: MongoWriteProbe) -> str:
    """Describe the backlog in sentences, with the remedy if it is old."""
    clauses = [backlog_text(backlog)]
    if backlog.oldest >= LATE:
        clauses.append(advice_on_workers(probe, REMEDY))
    return " ".join(f"{clause[0].upper()}{clause[1:]}." for clause in clauses)


def needs_attention(backlog: RelayBacklog) -> bool:
    """Return whether the backlog is old or cannot be read."""
    return bool(backlog.error) or backlog.oldest >= LATE


def unknown_task_hint(backlog: RelayBacklog | None) -> str:
    """Return what to add to the error for an unknown task id, if the task may be in the backlog."""
    if backlog is None or not (backlog.rows or backlog.error):
        return ""
    return f"; it may not have been relayed yet: {backlog_text(backlog)}"
