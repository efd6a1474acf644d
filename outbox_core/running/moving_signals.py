"""The built-in tasks `outbox.signal` and `outbox.signal_entity`, which move waiting signals to their recipients.

Only the holder of a line runs; see `engine/workflows/signal_lines.py`. It moves the line's first signals, which include
its own unless earlier ones have come back from an ended call. It needs no transaction:

1. It stores the routes of an entity's signals; see `tasks/signals/routes.py`.
2. One write adds those signals to the window that the recipient has never had.
3. It ends their calls.

After a crash, the next run therefore recognizes the signals that have been moved.

If the window is full, it moves only the oldest signal that the task waits for, and otherwise sleeps. The task wakes it
when it needs a signal or ends, and so does a new signal in the line.
"""

from __future__ import annotations

import json
import logging
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.outcomes import Settlement, Suspended
from outbox_core.engine.model.states import REFUSE_SIGNAL
from outbox_core.engine.workflows.signal_lines import ENTITY_LINES, WaitingSignal, line_of_task, unread_error
from outbox_core.engine.workflows.steps import MAX_SIGNAL_BYTES, MAX_SIGNALS, Wait, Workflow
from outbox_core.engine.workflows.store.inbox_mongo import Entity
from outbox_core.errors import CallEndedError, DefinitiveError, EffectNotFoundError, InvalidInputError
from outbox_core.running.order import relayed_until
from outbox_core.tasks.canvas.unreached import still_to_come
from outbox_core.tasks.ids import new_task_id
from outbox_core.tasks.signals.delivering import check_duplicate
from outbox_core.tasks.signals.routes import choose_call, route_key
from outbox_core.tasks.sql.merged import followed
from outbox_core.tasks.sql.rows import decode_calls
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.workflows.steps import Recipient
    from outbox_core.tasks.claimed import ClaimedTask

_logger = logging.getLogger("outbox.run")

_PAGE = 250
"""A page takes two writes for each signal, which must end within the time limit of a command on a busy server."""

_ROUNDS = 4
_MAX_ROUNDS = 20
"""A run ends after the first number once its own signal has moved, and gives way to other work after the second."""

_FIRST_PAGE = 16
"""A call gets only this many more of the signals that an earlier call has left than it has read itself.

An entity that reads few signals in each call would otherwise pass a whole window on each time.
"""

_AWAITED = 100
"""How many signals with the awaited names are searched for one that is for the waiting call."""


class _Pause(NamedTuple):
    """The bounds of the holder's sleep, which lasts a tenth of the time for which nothing has happened."""

    shortest: timedelta
    longest: timedelta


_FOR_END = _Pause(timedelta(milliseconds=100), timedelta(seconds=10))
_FOR_CALL = _Pause(timedelta(seconds=1), timedelta(minutes=5))
_FOR_ROOM = _Pause(timedelta(seconds=1), timedelta(hours=1))


class _Blocked(Exception):  # noqa: N818 - not an error
    """The line cannot move now."""

    def __init__(self, pause: _Pause, now: datetime, since: datetime | None) -> None:
        self.delay = min(max((now - (since or now)) / 10, pause.shortest), pause.longest)


def move_signals(task: Any) -> None:
    """Move the signals at the front of the running call's line. Raises the error for which its own was refused."""
    run: ClaimedTask = task.attempt.run
    mover = _Mover(task.app, run)
    began = run.now()
    wait = Wait("", began, 0)
    try:
        for number in range(1, _MAX_ROUNDS + 1):
            if not mover.move_page() or (mover.has_moved_own and number >= _ROUNDS):
                return
    except DefinitiveError:
        if not mover.has_moved_own:  # Otherwise the next holder meets the error.
            raise
    except _Blocked as blocked:
        own = run.store.effects.caller(run.effect.task_id)
        received = own.workflow.received if own else 0
        was_woken = received != (run.call.workflow or Workflow()).received
        # A stream of signals must not keep a worker searching a long line all the time.
        delay = min(10 * (run.now() - began), blocked.delay) if was_woken else blocked.delay
        wait = Wait("", run.now() + delay, received)
    if not mover.has_moved_own:  # The wait names no step, because the next run need not return to it.
        task.attempt.steps().gate.stop(Suspended(wait))


class _Mover:
    """One run of a line's holder."""

    def __init__(self, app: Any, run: ClaimedTask) -> None:
        self._app = app
        self._run = run
        self._store = app.outbox.store
        self._effects = run.store.effects
        self._line = run.effect.ordering_key
        self._unique_key = self._line.removeprefix(ENTITY_LINES) if self._line.startswith(ENTITY_LINES) else ""
        self._entity = Entity()
        self.has_moved_own = False

    def move_page(self) -> bool:
        """Move or refuse some signals, and return whether more may wait. Raises _Blocked."""
        # A call that has ended before this read has put its unread signals into the line.
        self._entity = self._effects.entity(self._unique_key) if self._unique_key else Entity()
        read, has_more = self._effects.waiting_signals(self._line, _PAGE)
        if not read:
            return False
        first = read[0]
        page = [first, *takewhile(lambda one: self._goes_with(first, one), read[1:])]
        is_all = len(page) == len(read) and not has_more
        if first.awaits_relay:
            self._follow_relay(first.awaits_relay)
            return True
        if not first.signal.name:
            self._finish(page, InvalidInputError("the call is damaged, so its signal cannot be read"))
        elif self._entity.refuses(first):
            text = unread_error(self._entity.last_id, first.signal, "was cancelled before it had finished with")
            self._finish(page, CallEndedError(text), self._entity.last_id)
        elif not (first.task_id or self._entity.call):
            self._move_alone(first)
            return len(page) > 1 or not is_all
        elif (recipient := self._recipient(first.task_id)) is None:
            text = f"there is no task {first.task_id} to take the signal {first.signal.name!r}"
            self._finish(page, EffectNotFoundError(text))
        elif recipient.is_erased:
            self._finish(page)
        else:
            return self._move(recipient, page, is_all=is_all)
        return not is_all

    def _follow_relay(self, sent_at: datetime) -> None:
        """Put the signals that were in PostgreSQL at that time ahead of those that wait for them. Raises _Blocked."""
        until = relayed_until(self._run, self._app.outbox)
        if until is None or until < sent_at:
            raise _Blocked(_FOR_END, self._run.now(), sent_at)
        self._effects.place_relayed(self._line, self._run.effect.effect_id, until)

    def _goes_with(self, first: WaitingSignal, other: WaitingSignal) -> bool:
        """Return whether two signals have the same fate. One that may follow rows in PostgreSQL waits for those."""
        if other.awaits_relay or other.task_id != first.task_id or bool(other.signal.name) != bool(first.signal.name):
            return False
        return self._entity.refuses(other) == self._entity.refuses(first)

    def _recipient(self, task_id: str) -> Recipient | None:
        """Find a task, the one that it was merged into or, without an id, the entity's call.

        Raises _Blocked if the task comes later in a canvas, or if the entity's next call must take the signal.
        """
        if not task_id and (running := self._entity.call):
            if not running.takes_signals:
                raise _Blocked(_FOR_END, self._run.now(), running.updated_at)
            return running
        if recipient := self._effects.recipient(task_id):
            return recipient
        if merged := followed(self._store.part(MongoResults), task_id, self._run.effect.tenant_id):
            return self._effects.recipient(merged.task_id)
        if still_to_come(self._store, [task_id]):
            raise _Blocked(_FOR_CALL, self._run.now(), self._run.effect.created_at)
        return self._effects.recipient(task_id)  # It may just have been called.

    def _move_alone(self, one: WaitingSignal) -> None:
        """Move a signal that starts a call, or whose route leads to another call than the entity's present one."""
        run = self._run
        running_id = self._entity.call.task_id if self._entity.call else ""
        # Its countdown and its deadline run from when it could first have been called.
        waited = run.now() - max(filter(None, (one.signal.at, self._entity.ended_at)), default=run.now())
        try:
            (call,) = decode_calls(json.loads(one.signal.call), waited)
        except (LookupError, TypeError, ValueError):
            self._finish([one], InvalidInputError("the call is damaged, so its signal's task cannot be started"))
            return
        call = replace(call, task_id=new_task_id(self._app), relayed=False)
        task_id, has_started = choose_call(self._store, run.runtime, call, one.signal, running_id, may_repeat=True)
        if has_started:
            self._finish([one])
        elif recipient := self._effects.recipient(task_id, signal_id=one.signal.signal_id):
            if recipient.holds_signal or (recipient.takes_signals and task_id != running_id):
                self._write(recipient, self._workflow(recipient), [one])
            elif not recipient.takes_signals:
                raise _Blocked(_FOR_END, run.now(), recipient.updated_at)

    def _move(self, recipient: Recipient, page: Sequence[WaitingSignal], *, is_all: bool) -> bool:
        """Move what the window has room for, or else the signal that the task waits for."""
        workflow = self._workflow(recipient)
        awaited = {} if recipient.has_ended else workflow.missing_signals()
        capacity = MAX_SIGNALS
        if page[0].left_by:
            capacity = min(capacity, _FIRST_PAGE + recipient.received - recipient.signals)
        fitting = page[: min(recipient.fitting([one.signal for one in page]), max(0, capacity - recipient.signals))]
        own_line = line_of_task(recipient.task_id)
        if self._unique_key and not recipient.has_ended and self._effects.waiting_signals(own_line, 1)[0]:
            fitting = []  # The signals in the call's own line are older.
            awaited = {} if awaited and self._effects.waiting_signals(own_line, 1, awaited)[0] else awaited
        # Each write rewrites the window, so a task that is still reading gets its next signals in large pages.
        is_half_empty = 2 * recipient.signals <= capacity and 2 * recipient.size <= MAX_SIGNAL_BYTES
        is_all = is_all and len(fitting) == len(page)
        if recipient.is_closed:
            text = f"task {recipient.task_id} closed its inbox before the signal {page[0].signal.name!r} was committed"
            self._write(recipient, workflow, page, refusal=CallEndedError(text))
        elif fitting and (is_all or is_half_empty or awaited or recipient.has_ended):
            return not (self._write(recipient, workflow, fitting, is_all=is_all) and is_all)
        elif recipient.has_ended:
            text = unread_error(recipient.task_id, page[0].signal, "has ended before it had read")
            self._write(recipient, workflow, page, refusal=CallEndedError(text))
        elif one := self._first_awaited(recipient, page[0], awaited):
            if one.awaits_relay:
                self._follow_relay(one.awaits_relay)
            else:
                self._write(recipient, workflow, [one])
        elif self._line in workflow.waiting_lines:
            raise _Blocked(_FOR_ROOM, self._run.now(), recipient.updated_at)
        else:  # The task may begin a wait before it learns of the line, so the next round looks again.
            self._effects.note_waiting_line(recipient.task_id, self._line)
        return True

    def _first_awaited(
        self, recipient: Recipient, first: WaitingSignal, names: Mapping[str, datetime | None]
    ) -> WaitingSignal | None:
        """Only one signal may pass the others. A second might be younger than one that the next wait also takes."""
        task_ids = {first.task_id, recipient.task_id}
        if self._entity.call and self._entity.call.task_id == recipient.task_id:
            task_ids.add("")
        found = self._effects.waiting_signals(self._line, _AWAITED, names)[0] if names else ()
        own = (one for one in found if one.task_id in task_ids)
        return next((one for one in own if not one.signal.is_after(names[one.signal.name])), None)

    def _workflow(self, recipient: Recipient) -> Workflow:
        caller = self._effects.caller(recipient.task_id)
        return caller.workflow if caller else Workflow()

    def _write(
        self,
        recipient: Recipient,
        workflow: Workflow,
        page: Sequence[WaitingSignal],
        *,
        is_all: bool = False,
        refusal: Exception | None = None,
    ) -> bool:
        """Add signals to the window or refuse them, except for repeated ones. Returns whether all are finished."""
        if workflow.received != recipient.received:
            return False
        routed = page if page[0].task_id else self._routed(recipient, page)
        if not routed:
            self._move_alone(page[0])
            return False
        new, repeated = self._without_repeats(recipient, workflow, routed)
        is_whole = len(routed) == len(page)
        if new and not refusal:
            drained = self._line if is_all and is_whole else ""
            if not self._effects.deliver(recipient, [one.signal for one in new], drained_line=drained):
                return False
            self._run.announce(recipient.queue)
            if not recipient.open:
                text = "task %s finished before its signal %r was delivered"
                _logger.warning(text, recipient.task_id, new[0].signal.name)
        by_error: dict[Exception | None, list[WaitingSignal]] = {None: [], refusal: new}
        for one, (name, value) in repeated:
            try:
                check_duplicate(self._run.runtime.checks, one.signal, name, value, is_late=True)
                by_error[None].append(one)
            except DefinitiveError as error:
                by_error[error] = [one]
        for outcome, signals in by_error.items():
            if signals:
                self._finish(signals, outcome, recipient.task_id)
        return is_whole

    def _without_repeats(
        self, recipient: Recipient, workflow: Workflow, page: Sequence[WaitingSignal]
    ) -> tuple[list[WaitingSignal], list[tuple[WaitingSignal, tuple[str, str]]]]:
        """Return the new signals, and the others with the name and the value of the first signal with their id."""
        known = {}
        if recipient.has_receipts:
            receipts = self._effects.signal_receipts(recipient.task_id, [one.signal.signal_id for one in page])
            known = {signal_id: (name, "") for signal_id, name in receipts.items()}
        known |= {one.signal_id: (one.name, one.value) for one in workflow.all_signals()}
        new, repeated = [], []
        for one in page:
            if first := known.get(one.signal.signal_id):
                repeated.append((one, first))
            else:
                new.append(one)
                known[one.signal.signal_id] = (one.signal.name, one.signal.value)
        return new, repeated

    def _routed(self, recipient: Recipient, page: Sequence[WaitingSignal]) -> list[WaitingSignal]:
        """Route signals to a call, and return those before the first whose route leads to another."""
        keys = [route_key(recipient.tenant_id, self._unique_key, one.signal.signal_id) for one in page]
        expected = {key: one.left_by for key, one in zip(reversed(keys), reversed(page), strict=True)}
        results = self._store.part(MongoResults)
        routes = results.swap(expected, recipient.task_id, DONE_TTL)
        other_id = next((routes[key] for key in keys if routes[key] != recipient.task_id), "")
        if other_id and (missed := self._missed_by(other_id, page)):
            stale = {key: other_id for key, one in zip(keys, page, strict=True) if one.signal.signal_id in missed}
            routes = {**routes, **results.swap(stale, recipient.task_id, DONE_TTL)}
        return list(page[: len(list(takewhile(lambda key: routes[key] == recipient.task_id, keys)))])

    def _missed_by(self, task_id: str, page: Sequence[WaitingSignal]) -> set[str]:
        """Return the ids of the signals that a call lacks, if it has ended, as it may just after their routing."""
        earlier = self._effects.recipient(task_id)
        if earlier is None or not earlier.has_ended:
            return set()
        workflow = self._workflow(earlier)
        if workflow.received != earlier.received:
            return set()
        return {one.signal.signal_id for one in self._without_repeats(earlier, workflow, page)[0]}

    def _finish(self, signals: Sequence[WaitingSignal], error: Exception | None = None, task_id: str = "") -> None:
        """End the calls of signals. Raises the `error` if the holder's own is among them."""
        self._forget_left(signals)
        self._effects.finish_signals(self._line, signals, error, task_id)
        own = self._run.effect
        others = [one.effect_id for one in signals if one.effect_id != own.effect_id]
        if error is not None:
            refused = Settlement(edge=REFUSE_SIGNAL, error=str(error))
            for effect_id in others:
                self._run.runtime.meters.settled(replace(own, effect_id=effect_id), refused)
        if len(others) < len(signals):
            if error is not None:
                raise error
            self.has_moved_own = True

    def _forget_left(self, signals: Sequence[WaitingSignal]) -> None:
        """Remove signals from the calls that have left them, in case a crash has followed the end of one."""
        left = {(one.left_by, one.signal.signal_id) for one in signals if one.left_by}
        ids = sorted({task_key(self._run.effect.tenant_id, task_id) for task_id, _signal_id in left})
        for task, workflow in self._effects.ended_inboxes(ids) if ids else ():
            unread = workflow.unread_by_position().items()
            if positions := [at for at, one in unread if one.call and (task.task_id, one.signal_id) in left]:
                self._effects.remove_signals(task, positions)
