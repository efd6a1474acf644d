"""Record which event has caused a task or bot to publish further events and to call tasks.

The cause is stored in the trace context, a mapping of strings that is copied to each new call and event. It therefore
survives transactions and relays, and needs no database command.

A batch can have many causing events. So that its calls need not each list them all, they name the batch instead. Before
the batch's first call or event is stored, one write records the batch in its events.
"""

from __future__ import annotations

from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import is_event_id, is_id, join_key, split_key

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.job import Job

CAUSE = "outbox_cause"
"""The entry of an event's or a call's trace context that holds its `Cause`."""

SOURCE = "outbox_source"
"""The trace entry by which erasure finds a call. It has the key of the event or batch whose data the caller had."""

PUBLISHER = "outbox_publisher"
"""The entry of an event's trace context with the key of the task or batch that has published it."""

UNDOING = "outbox_undoing"
"""The trace entry that marks the call of an undo, and the calls that it has led to."""

MAX_DEPTH = 100
"""The length above which a chain of events, each caused by the one before, raises an alarm."""

_BATCH = "#batch"
_MAX_DEPTH_DIGITS = 18

current_cause: ContextVar[Mapping[str, str]] = ContextVar("outbox_cause", default=MappingProxyType({}))
"""What the current run adds to the trace context of its calls."""


class RunningWork(NamedTuple):
    """The task, bot or batch whose code is running."""

    jobs: Sequence[Job] = ()
    """Its job, or the jobs of its batch. It is empty outside a run."""
    key: str = ""
    """The key of the task or batch, which its events store as their PUBLISHER. A single bot has none."""
    record: Callable[[], None] | None = None
    """The function to run before it makes a call or publishes an event. It records a batch in the batch's events."""


_NO_WORK = RunningWork()
current_work: ContextVar[RunningWork] = ContextVar("outbox_work", default=_NO_WORK)


def trace_of_call() -> Mapping[str, str]:
    """Return what the current run adds to a new call's trace context. In a batch, it may raise TransientError."""
    if record := current_work.get().record:
        record()
    return current_cause.get()


def trace_of_event() -> dict[str, str]:
    """Return what the current run adds to a new event's trace context. In a batch, it may raise TransientError."""
    cause = only_cause(trace_of_call())
    key = current_work.get().key
    return {**cause, PUBLISHER: key} if key else cause


class Cause(NamedTuple):
    """The event whose subscriber has published another event."""

    tenant_id: str
    """The tenant of the causing event."""
    event_id: str
    """The id of the causing event."""
    subscription: str
    """The subscription that the causing event matched."""
    depth: int
    """The number of events in the chain, up to and including the causing event."""


def read_cause(trace: Mapping[str, str]) -> Cause | None:
    """Return the cause in a trace context, or None if it has no valid one."""
    match split_key(trace.get(CAUSE, "")):
        case [tenant_id, event_id, subscription, depth] if is_id(tenant_id) and is_event_id(event_id):
            is_number = depth.isdecimal() and len(depth) <= _MAX_DEPTH_DIGITS
            return Cause(tenant_id, event_id, subscription, int(depth)) if is_number else None
        case _:
            return None


def only_cause(trace: Mapping[str, str]) -> dict[str, str]:
    """Return the part of a trace context that holds its cause."""
    return {CAUSE: trace[CAUSE]} if CAUSE in trace else {}


def batch_source(tenant_id: str, claim_id: str) -> str:
    """Return the SOURCE of the calls that a batch has made."""
    return join_key(tenant_id, _BATCH, claim_id)


def is_batch_source(source: str) -> bool:
    """Return whether a SOURCE is that of a batch, and so may stand for several events."""
    return _BATCH in split_key(source)


def caused_by(effect: Effect) -> dict[str, str]:
    """Return `current_cause` for the run of an effect. It is empty unless an event or an undo has led to it."""
    undoing = {UNDOING: effect.trace[UNDOING]} if UNDOING in effect.trace else {}
    cause = _cause_of(effect)
    if cause is None:
        return undoing
    source = effect.trace.get(SOURCE) or join_key(cause.tenant_id, cause.event_id)
    return _entries(cause, source) | undoing


def caused_by_batch(effects: Sequence[Effect], claim_id: str) -> dict[str, str]:
    """Return `current_cause` for the run of a batch. It uses the longest chain of events, so that a loop is noticed."""
    if len(effects) == 1:
        return caused_by(effects[0])
    causes = [cause for cause in map(_cause_of, effects) if cause]
    if not causes:
        return {}
    deepest = max(causes, key=lambda cause: cause.depth)
    return _entries(deepest, batch_source(effects[0].tenant_id, claim_id))


def _entries(cause: Cause, source: str) -> dict[str, str]:
    return {CAUSE: join_key(*map(str, cause)), SOURCE: source}


def _cause_of(effect: Effect) -> Cause | None:
    """Return the cause to record in the calls and events that an effect makes, or None if no event has led to it.

    A subscriber has the trace context of its event, which becomes the new cause. Any other task repeats the cause that
    it received from its caller.
    """
    carried = read_cause(effect.trace) if effect.trace else None
    origin = effect.call.origin if effect.call else effect
    if origin is None or SOURCE in effect.trace:
        return carried
    depth = carried.depth + 1 if carried else 1
    return Cause(effect.tenant_id, origin.event_id, origin.sub_id, depth)
