"""Describe the code that has started a thread, a greenlet or a pool's job.

Python gives them an empty context. A job works for its submitter, so it gets the submitter's tenant and tags until it
ends. A thread or a greenlet may go on to work for other tenants, as one that reads a queue does, so it gets only an
`Origin`. Neither gets a transaction. `starting.py` passes all this on.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from threading import current_thread, main_thread
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.tags import read_tags, traced_entries
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import current_tenant
from outbox_core.tasks.current import current_attempt, current_step

if TYPE_CHECKING:
    from collections.abc import Mapping


class Origin(NamedTuple):
    """The code that has started a thread, a greenlet or a job."""

    run: object = None
    """The key of its run, if it had one."""
    task_name: str = ""
    """The name of that run's task."""
    is_job: bool = False
    is_of_step: bool = False
    """Whether it was inside a step. What a step starts is the step's work."""
    tenant: str | None = None
    """Its tenant, or that of the code that has started it in turn. The application's own code has none."""
    tags: Mapping[str, str] | None = None
    """The tags that its calls inherit."""
    named_runs: int = 0
    """The value that `NamedRuns.ended` had."""


class NamedRuns:
    """Counts the runs of named tenants in this process, so that a thread can tell whether it has met one."""

    ended = 0


NOBODY = Origin()
"""The origin of the application's own code."""

origin: ContextVar[Origin] = ContextVar("outbox_origin")

acting_for_tags: ContextVar[Mapping[str, str] | None] = ContextVar("outbox_tags", default=None)
"""The tags that new calls inherit instead of the running task's, as when one of the outbox's tasks calls an undo."""


def current_origin() -> Origin:
    """Return what has started the current code.

    A thread without a known origin may work for any run beside it, unless it is the main thread or a daemon, such as
    one that sends a heartbeat. So may a bare greenlet, in which gevent calls the links of another.
    """
    thread = current_thread()
    found: Origin | None = origin.get(getattr(thread, "outbox_origin", None))
    if found is None or found is NOBODY:
        greenlet = sys.modules.get("greenlet")
        is_callback = greenlet and type(own := greenlet.getcurrent()) is greenlet.greenlet and own.parent is not None
        is_applications = (found or thread.daemon or thread is main_thread()) and not is_callback
        found = NOBODY if is_applications else Origin(tenant=DEFAULT_TENANT, named_runs=NamedRuns.ended)
    return found._replace(is_of_step=True) if current_step.get() else found


def works_for_tenant() -> bool:
    """Return whether the current code, or that which has started it, is known to work for a tenant."""
    known: Origin = origin.get(getattr(current_thread(), "outbox_origin", NOBODY))
    return bool(current_tenant.get("") or known.tenant)


def inherited_tags() -> Mapping[str, str]:
    """Return the tags that the running task passes on. A batch function is not the run of one call, so it has none."""
    if (tags := acting_for_tags.get()) is not None:
        return tags
    if attempt := current_attempt.get():
        return read_tags(traced_entries(attempt.run.effect.trace))
    own = origin.get(NOBODY)
    return (own.tags or {}) if own.is_job and current_tenant.get("") else {}


def new_origin(*, is_job: bool) -> Origin:
    """Return the origin of what the current code starts."""
    own = current_origin()
    if tenant := current_tenant.get(""):
        return own._replace(is_job=is_job, tenant=tenant, tags=inherited_tags(), named_runs=NamedRuns.ended)
    return own._replace(is_job=is_job)
