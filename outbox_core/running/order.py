"""Keep the holder of an ordering key from starting before older calls that have not got their place in the key yet.

A call by name gets its key only from a worker, and a call in PostgreSQL gets its position only from the relay. A later
call can take the key in the meantime. So before its first run, the holder puts such calls in their places, and gives
the key back if one of them is ahead of it. It keeps its own position, so later calls stay behind it.

Every step can be repeated. If the worker dies, the next claim of the holder starts again from the top.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.engine.model.flow import BACKFILL_POSITIONS, Placement
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.order import in_ms
from outbox_core.engine.model.outcomes import Rerouted
from outbox_core.engine.store.unblocking import unblock
from outbox_core.engine.workflows.signal_lines import ENTITY_LINES, LINES, read_delivery
from outbox_core.errors import AccessDeniedError, TransientError
from outbox_core.running.named import KeyGiver
from outbox_core.tasks.registry import handlers_of
from outbox_core.tasks.sql.rows import TEXT_OF_NAMED, text_of_ordering_key, text_of_signals

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.tasks.claimed import ClaimedTask

_SHORTEST_WAIT = timedelta(milliseconds=200)
_LONGEST_WAIT = timedelta(seconds=30)
"""Between these bounds, a call that waits for the relay is checked again after a tenth of its age."""


def give_way(run: ClaimedTask, outbox: Any) -> Rerouted | None:
    """End the claim of an ordered call that must not start yet, and return its outcome. Raises TransientError."""
    key = run.effect.ordering_key
    if run.exhausted:
        return None
    if run.call.awaits_relay:
        return _follow_relay(run, outbox, run.call.awaits_relay)
    if _has_started(run) or not (names := _ordered_tasks(run)):
        return None
    effects = run.store.effects
    position = run.call.position % BACKFILL_POSITIONS
    older = effects.older_calls(key, position, names)
    if older.lack_keys:
        if not _give_keys(run, outbox, names, position):
            return _put_back(run)
        older = effects.older_calls(key, position, ())
    return _put_back(run, frees_key=True) if older.are_blocked else None


def _follow_relay(run: ClaimedTask, outbox: Any, called_at: datetime) -> Rerouted:
    """Wait until the relay has caught up with the call. Then put the relayed calls in order, and pass the key again."""
    until = relayed_until(run, outbox)
    if until is None or until < called_at:
        return _put_back(run, min(max((run.now() - called_at) / 10, _SHORTEST_WAIT), _LONGEST_WAIT))
    # A call by name is numbered when it is relayed, so it can have any position up to the present.
    present = in_ms(run.now() + timedelta(seconds=1)) * 1000
    if (names := _ordered_tasks(run)) and not _give_keys(run, outbox, names, present):
        return _put_back(run)
    run.store.effects.place_relayed(run.effect.ordering_key, run.effect.effect_id, until)
    return _put_back(run, frees_key=True)


def _ordered_tasks(run: ClaimedTask) -> set[str]:
    """Return the tasks whose calls by name may get the call's key."""
    if run.effect.name.startswith(LIBRARY_PREFIXES):  # It has a key of its own or, like an undo, continues a call.
        return set()
    return {name for name, handler in handlers_of(run.runtime.tasks).items() if handler.flow.ordering_key}


def _give_keys(run: ClaimedTask, outbox: Any, names: set[str], before: int) -> bool:
    """Give their keys to the calls by name before a position, and return whether all of them have theirs."""
    is_complete = KeyGiver(run, outbox.store.workers, names).give_before(before)
    unblock(run.store.effects, run.runtime.hints)  # Some may have got other keys, which are free.
    return is_complete


def _has_started(run: ClaimedTask) -> bool:
    """Return whether the call continues an earlier run, and so must keep its key."""
    workflow = run.call.workflow
    has_progress = workflow and (workflow.steps or workflow.open_wait or workflow.replacement)
    return bool(has_progress or run.effect.queue.is_paged or run.call.retries)


def relayed_until(run: ClaimedTask, outbox: Any) -> datetime | None:
    """Return the time before which no call that may have the key waits in PostgreSQL, or None if that is not known.

    Later rows do not count, because a busy key may always have one. A worker without access does not wait.
    """
    now = run.now()
    waiting_rows = outbox._waiting_rows  # noqa: SLF001 - not for applications
    texts = [text_of_ordering_key(run.effect.ordering_key), TEXT_OF_NAMED, *map(text_of_signals, _recipients(run))]
    waits = outbox._rows_wait(texts)  # noqa: SLF001 - not for applications
    if waits:
        try:
            return now - max((row.age for row in map(outbox.postgres.calls.find, texts) if row), default=timedelta(0))
        except TransientError:  # Its role may not be allowed to read the rows.
            return None
    if waits is None and not isinstance(waiting_rows.error, AccessDeniedError):
        waiting_rows.warn(run.runtime, "calls with ordering keys wait for the relay")
        return None
    if waits is None or not outbox._has_sql_calls:  # noqa: SLF001 - not for applications
        detail = f"task {run.effect.name} starts on a worker that has no access to PostgreSQL"
        run.runtime.checks.report(Check.RELAY_NOT_CHECKED, "", detail)
    return max(now, run.call.awaits_relay or now)


def _recipients(run: ClaimedTask) -> list[str]:
    """Return the id of the task whose signals wait under the call's key, if any. Rows may have only that id."""
    key = run.effect.ordering_key
    if key.startswith(ENTITY_LINES):
        call = run.store.effects.entity(key.removeprefix(ENTITY_LINES)).call
        return [call.task_id] if call else []
    with suppress(ValueError):
        return [read_delivery("", run.effect.name, run.call.message, None).task_id] if key.startswith(LINES) else []
    return []


def _put_back(run: ClaimedTask, delay: timedelta = timedelta(0), *, frees_key: bool = False) -> Rerouted:
    effect = run.effect
    effects = run.store.effects
    if not effects.put_back(run.claim, effect.effect_id, delay, frees_key=frees_key):
        effects.release(run.claim, [effect.effect_id])  # A call that was revoked meanwhile is still claimed.
    queue = run.call.lasting_permit.queue if run.call.lasting_permit else str(effect.queue)
    if delay:
        hint_queue(run.runtime.hints, effect.tenant_id, queue, delay.total_seconds())
    run.job.result.committed = True
    return Rerouted(Placement(queue, effect.rank))
