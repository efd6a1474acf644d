"""The calls that are stored with the outcome of one run of a task."""

from __future__ import annotations

import math
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from celery import states
from celery.canvas import signature
from celery.exceptions import (
    Ignore,
)

from outbox_core.common.checks import is_too_late
from outbox_core.common.ids import is_built_in
from outbox_core.common.limits import RUN_TTL
from outbox_core.common.system import retry_transient
from outbox_core.engine.limits.lasting import KEY_AFTER_PERMIT
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.outcomes import (
    Delivered,
    Dropped,
    DropReason,
    Retried,
    Suspended,
)
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.chord_writes import ChordKept
from outbox_core.engine.workflows.chords import check_call, failed_parts
from outbox_core.engine.workflows.ending import as_late_result, continuing, ending_replaced, replacing_ids
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.batches import in_batches
from outbox_core.tasks.canvas.collecting import collected
from outbox_core.tasks.canvas.limits import require_headers_fit
from outbox_core.tasks.canvas.parts import load_results
from outbox_core.tasks.canvas.shortening import shorter_message
from outbox_core.tasks.canvas.signatures import (
    chord_mark,
    chord_members,
    held_keys,
    inherit_scheduled_for,
    refuse_held_limit,
)
from outbox_core.tasks.output.streams import is_shared, positions_after, sharing_stream
from outbox_core.tasks.sending.calls import ChordResults
from outbox_core.tasks.sending.joining import django_transaction
from outbox_core.tasks.sending.routing import is_stored_call
from outbox_core.tasks.task import outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.running.run_retry import RunRetry
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.run_state import RunState
    from outbox_core.tasks.task import DurableTask


class FollowOns:
    """Adds links, a chain's next step, a replacement and the calls of handlers to `ClaimedTask.follow_ons`."""

    def __init__(self, task: DurableTask, run: ClaimedTask, state: RunState, retry: RunRetry) -> None:
        self._task = task
        self._run = run
        self._state = state
        self._retry = retry
        self._chunks: list[Chunk] = []
        self._shorter_message = ""
        self._positions = positions_after(run.effect)
        self._chord_results: tuple[ChordResults, list[Any]] | None = None
        self._passes_key = False
        self.headers: Mapping[str, Any] = {}
        """The headers that the calls inherit if their canvas has none."""

    @contextmanager
    def following(self, headers: Mapping[str, Any] | None = None) -> Iterator[None]:
        """Keep all of the block's calls for the settlement, ordinary ones included, unless it raises."""
        self._state.body_ended = True
        effect = self._run.effect
        shares_stream = self._state.is_replacing or is_shared(effect)
        with (
            sharing_stream(effect, self._positions) if shares_stream else nullcontext(),
            assigned(is_too_late, not self._state.is_replacing),
            collected(self._task.app, effect.queue.name, follows=True) as canvas,
        ):
            canvas.headers = headers or canvas.headers or self.headers
            yield

    def replace(self, replacement: Any, call_replace: Callable[[], Any]) -> Any:
        """Call Celery's `replace`, which sends the replacement and raises Ignore."""
        app = self._task.app
        if self._run.call.lasting_permit and not is_stored_call(app, replacement):
            raise InvalidInputError(
                'a task under a limit with until="finished" can be replaced only by one durable task; use step.call'
            )
        self._passes_key = bool(self._run.ordering_key) and replacement.options.get("ordering_key") != ""
        if self._passes_key and not replacement.subtask_type and not is_stored_call(app, replacement):
            raise InvalidInputError(
                f"task {self._task.name} has an ordering key, which its replacement {replacement.task} cannot keep "
                f'as a broker message; make it durable, with one queue, or give up the key with `.set(ordering_key="")`'
            )
        require_headers_fit(app, replacement, is_awaited=True)
        request = self._task.request
        refuse_held_limit(app, replacement, held_keys({"chord": request.chord, "chain": request.chain}))
        inherit_scheduled_for(app, replacement, self._state.request.get("scheduled_for"))
        ending = self._ending_dropped(request)
        self._state.is_replacing = True
        try:
            # Ignore rolls back the transaction of a `using` block, so the replacement must not join it.
            with assigned(current_transaction, self._state.transaction), self.following():
                try:
                    return call_replace()
                except Ignore as error:
                    replaced = error
        except BaseException:
            self._state.is_replacing = False
            self._state.body_ended = False
            raise
        self._run.follow_ons += ending
        raise replaced

    def capture(self, call: NewTask) -> bool:
        """Keep a retry, or a call made after the body, for the settlement. Returns False for any other call."""
        effect = self._run.effect
        if self._state.is_settled or call.tenant_id != effect.tenant_id:
            return False
        is_successor = self._state.is_replacing and call.task_id == effect.task_id
        if is_successor and self._passes_key and (call.key is None or call.key.name == effect.ordering_key):
            call = replace(call, key=None, keeps_key=True)
        if self._run.call.lasting_permit and call.task_id == effect.task_id:
            call = self._with_lasting_permit(call)
        if (call.task_id, call.bot_id) == (effect.task_id, effect.name) and not self._state.is_replacing:
            self._retry.keep(call)
        elif self._state.is_ending and not self._in_other_transaction():
            self._run.follow_ons.append(replace(call, follows=True, chunks=()))
        else:
            return False
        self._chunks += call.chunks
        return True

    def _with_lasting_permit(self, call: NewTask) -> NewTask:
        """Give the task's lasting permit to its retry or replacement. One that needs another must wait for that."""
        if self._state.is_replacing and call.key and self._run.ordering_key:
            raise InvalidInputError(KEY_AFTER_PERMIT)
        permit = self._run.call.lasting_permit
        is_kept = not self._run.runtime.flow(call.bot_id).lacks_lasting_permit(call.tenant_id, call.charges, permit)
        queue = str(replace(StoredQueue.parse(call.queue), is_entry=False)) if is_kept else call.queue
        return replace(call, queue=queue, lasting_permit=permit)

    def store_chunks(self, *others: Chunk) -> None:
        """Write the chunks of the captured calls, so that the worker's main process never holds them.

        This waits while MongoDB is down, because the outcome needs them.
        """
        chunks = [*self._chunks, *others]
        self._chunks = []
        if chunks:
            retry_transient(self._run.runtime.clock, math.inf, partial(self._run.store.effects.store_chunks, chunks))

    def _in_other_transaction(self) -> bool:
        """Return whether a handler has begun a transaction. A replacement is kept even if `atomic()` rolls back."""
        if current_transaction.get() not in (None, self._state.transaction):
            return True
        return (
            current_transaction.get() is None
            and not self._state.is_replacing
            and bool(django_transaction(outbox_of(self._task)))
        )

    def call_links(self, result: object) -> None:
        """Call the links, the chain's next step and the chord, instead of the tracer, which would after the commit."""
        request = self._task.request
        in_stored_chord = chord_mark(request.chord) is not None
        if not self._state.is_settled and (self._run.call.members or self._run.call.continues):
            self._run.follow_ons += self._ending_dropped(request)
        if not (request.callbacks or request.chain or in_stored_chord):
            return
        if not self._state.is_settled:
            self._send_links(request, result, in_stored_chord=in_stored_chord)
            self._shorter_message = shorter_message(self._task, self._run)
        request.callbacks = None
        request.chain = None
        if in_stored_chord:
            request.chord = None

    def _ending_dropped(self, request: Any) -> list[NewTask]:
        """Return the calls that end what waits for the tasks which this one has removed from its request.

        After `self.request.chain = None`, those never run, so a chord or a `step.call` fails as it does after Ignore.
        """
        run = self._run
        if is_built_in(self._task.name):  # Some hold others' calls.
            return []
        options = {"task_id": request.id, "chord": request.chord, "chain": request.chain}
        remaining = {member for _mark, member, _body in chord_members({"options": options})}
        dropped = [member for member in run.call.members if member not in remaining]
        replaced = () if request.chain or request.callbacks or request.chord else run.call.continues
        where = (run.entropy, run.effect.tenant_id, run.effect.queue)
        reason = f"task {request.id} has stopped its chain"
        return [*failed_parts(*where, dropped, reason), *ending_replaced(*where, replaced)]

    def _send_links(self, request: Any, result: object, *, in_stored_chord: bool) -> None:
        app = self._task.app
        with self.following():
            for callback in request.callbacks or ():
                signature(callback, app=app).apply_async((result,))
            if request.chain:
                signature(request.chain[-1], app=app).apply_async((result,), chain=request.chain[:-1])
            if in_stored_chord:
                self._task.backend.on_chord_part_return(request, states.SUCCESS, result)

    def report_late_result(self, result: object) -> None:
        """Report a revoked task to its chords as failed, with the result that the undo of its caller is to get."""
        request = self._task.request
        run = self._run
        if chord_mark(request.chord) is None:
            return
        with suppress(InvalidInputError), self.following():  # A result that cannot be stored is left out.
            self._task.backend.on_chord_part_return(request, states.SUCCESS, result)
        run.follow_ons[:] = [as_late_result(call, DropReason.REVOKED.value) for call in run.follow_ons]

    def success(self) -> Outcome:
        """Return the outcome of a body that has succeeded. Its calls continue the tasks that were replaced."""
        run = self._run
        replaced_by = replacing_ids(run.effect.task_id, run.follow_ons) if self._state.is_replacing else ()
        if replaced_ids := [*run.call.continues, *([run.effect.task_id] if replaced_by else ())]:
            run.follow_ons[:] = continuing(run.follow_ons, replaced_ids, run.call.origin)
        if self._state.is_replacing:
            return Dropped(DropReason.REPLACED, replaced_by=replaced_by)
        return Delivered(message=self._shorter_message)

    def divide(self) -> None:
        """Divide many calls into batches, and write the chunks of all calls."""
        run = self._run
        if not run.follow_ons and not self._chunks:
            return
        calls = in_batches(run.entropy, run.effect.queue, run.follow_ons)
        self.store_chunks(*(chunk for call in calls for chunk in call.chunks))
        run.follow_ons[:] = [replace(call, chunks=()) if call.chunks else call for call in calls]

    def load_results(self, chord_id: str) -> list[Any]:
        """Return the results of the chord whose body this task is, and remember them for a retry."""
        results = load_results(self._task.app, self._run.store, chord_id)
        self._chord_results = (ChordResults(chord_id, is_large(self._run.call.message)), results)
        return results

    def with_chord_reference(self, args: Any) -> Any:
        """Return a retry's arguments, with a chord's results as the reference that they came from."""
        if args and self._chord_results is not None and args[0] is self._chord_results[1]:
            return (self._chord_results[0], *args[1:])
        return args

    def keep_chord_results(self, outcome: Outcome) -> None:
        """Keep the results that this task reads from its chord for as long as it waits."""
        run = self._run
        if self._chord_results is None:
            return
        if isinstance(outcome, Suspended):
            waits = outcome.wait.until - run.now()
        elif isinstance(outcome, Retried):
            waits = outcome.task.delay(run.now())
        elif run.call.workflow:
            waits = timedelta(0)
        else:
            return
        kept = ChordKept(self._chord_results[0].chord_id, waits + RUN_TTL)
        run.follow_ons.append(check_call(run.entropy, run.effect.tenant_id, run.effect.queue, kept))
