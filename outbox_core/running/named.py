"""Give calls by name the keys and tags of their tasks; see `engine/keys/named.py`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.effect import SUSPECT_ATTEMPTS
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.store.protocols import CallKeys
from outbox_core.errors import AccessDeniedError, StrictModeError, TransientError
from outbox_core.tasks.display import PARAMETERS
from outbox_core.tasks.sending.calls import ordering_key, unique_scope
from outbox_core.tasks.sending.send import copies_results
from outbox_core.tasks.sending.unique import UNIQUE_OPTIONS, UniqueOptions
from outbox_core.tasks.serialization import decode_message

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import Unique
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.workers import MongoWorkers
    from outbox_core.running.handler import Handler
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.task import DurableTask

_DEFAULTS = UniqueOptions()


class KeyGiver:
    """Gives their keys to the calls by name of the tasks in `names`, on behalf of a claimed call."""

    def __init__(self, run: ClaimedTask, workers: MongoWorkers, names: set[str]) -> None:
        self._run = run
        self._workers = _reports(workers)
        self._names = names
        self._spared = [worker.worker_id for worker in self._workers if self._may_run_without_keys(worker)]
        self._skipped_ids: list[str] = []
        self._refusal: StrictModeError | None = None

    def give(self) -> StrictModeError | None:
        """Give their keys to the claimed call and to at least the calls that were stored before it.

        This ends the call's claim, or keeps it and returns why the call must fail. Raises TransientError.
        """
        run = self._run
        own_id = run.effect.effect_id
        while calls := self._give_batch():
            if any(call.effect_id == own_id for call in calls):
                break
        if self._refusal is None:  # A call that was revoked meanwhile is still claimed.
            run.store.effects.release(run.claim, [own_id])
        return self._refusal

    def give_before(self, position: int) -> bool:
        """Give their keys to the calls before a position, and return whether all have them. Raises TransientError.

        This stops after SLICE_TIME, so that a backlog does not use up the claimed call's time limit.
        """
        clock = self._run.runtime.clock
        deadline = clock.monotonic() + self._run.limits.slice_time.total_seconds()
        given = 0
        while calls := self._give_batch(position):
            given += len(calls)
            if given > len(self._skipped_ids) and clock.monotonic() >= deadline:
                return False
        return True

    def _give_batch(self, before: int = 0) -> Sequence[StoredEffect]:
        effects = self._run.store.effects
        calls = effects.without_keys(self._names, self._skipped_ids, self._spared, before)
        effects.give_keys([(call, keys) for call in calls if (keys := self._keys_or_skip(call))], self._spared)
        return calls

    def _may_run_without_keys(self, worker: Worker) -> bool:
        """Return whether a worker has one of the tasks without its keys, and so must keep its claims."""
        is_own = worker.worker_id == self._run.job.worker
        return not is_own and not self._names.intersection(worker.tasks).issubset(worker.keyed)

    def _keys_or_skip(self, call: StoredEffect) -> CallKeys | None:
        """A call that a check refuses is skipped, and fails under its own claim."""
        run = self._run
        is_own = call.effect_id == run.effect.effect_id
        is_suspect = run.effect.attempts >= SUSPECT_ATTEMPTS  # Another call's key function may end the process.
        try:
            if is_own or not (is_suspect or self._is_left_to_others(call)):
                task = cast("Handler", run.runtime.tasks.get(call.name)).task
                return replace(_keys_of(task, call), tags=task.outbox_tags)
        except StrictModeError as error:
            if is_own:
                self._refusal = error
        self._skipped_ids.append(call.effect_id)
        return None

    def _is_left_to_others(self, call: StoredEffect) -> bool:
        """Return whether the workers of a call's queue have a task of its name without keys, as another service may."""
        queue = call.queue.name or call.default_queue
        having = [one for one in self._workers if one.alive and one.consumes(queue) and call.name in one.tasks]
        return bool(having) and not any(call.name in worker.keyed for worker in having)


def give_tags(task: DurableTask, run: ClaimedTask) -> None:
    """Give a claimed call the tags of its task, and end its claim. Unlike keys, they need not be given in order."""
    effects = run.store.effects
    own_ids = [run.effect.effect_id]
    effects.give_keys([(call, CallKeys(tags=task.outbox_tags)) for call in effects.stored(own_ids).values()], ())
    effects.release(run.claim, own_ids)  # A call that was revoked meanwhile is still claimed.


def _reports(workers: MongoWorkers) -> Sequence[Worker]:
    """The cache of `recent` can lack a worker that has just started, whose running calls would lose their claims."""
    from outbox_core.engine.model.workers import CODE_FIELDS  # noqa: PLC0415 - a sender does not need it

    try:
        return workers.all(without={*CODE_FIELDS} - {"tasks", "keyed"})
    except AccessDeniedError:
        return ()


def _keys_of(task: DurableTask, call: StoredEffect) -> CallKeys:
    """Raises StrictModeError or TransientError."""
    try:
        request = decode_message(call.message, task.app, task.serializer)
    except TransientError:
        raise
    except catchable():  # The call's run reports what a decoder raises.
        return CallKeys()
    key = None
    try:
        key = _ordering_key(task, call, request)
        unique = _unique(task, call, request, key)
    except StrictModeError:
        raise
    except catchable() as error:  # Key functions are user code.
        _fail(task, call, f"its key function raised {type(error).__name__}")
        return CallKeys(key)
    return CallKeys(key, unique)


def _ordering_key(task: DurableTask, call: StoredEffect, request: Mapping[str, Any]) -> OrderingKey | None:
    named = call.named
    if "ordering_key" in named.options:
        return OrderingKey(call.ordering_key, task.on_dead_letter == "block") if call.ordering_key else None
    key = ordering_key(task, request["args"], request["kwargs"], {})
    if key and key.name in named.held_keys:
        _fail(task, call, "a task that waits for the call holds its ordering key")
        return None
    return key


def _unique(
    task: DurableTask, call: StoredEffect, request: Mapping[str, Any], key: OrderingKey | None
) -> Unique | None:
    named = call.named
    options = task.outbox_unique
    if set(named.options) & set(UNIQUE_OPTIONS):  # The sender has merged the call already.
        declared = [name for name in UNIQUE_OPTIONS if getattr(options, name) != getattr(_DEFAULTS, name)]
        if missing := [name for name in declared if name not in named.options]:
            _fail(task, call, f"a send_task call has its own options for merging, but not {' and '.join(missing)}")
        return None
    if not named.may_merge or call.retries or call.steps:
        return None
    unique = options.unique(unique_scope(task, request), request["args"], request["kwargs"], key)
    if unique and call.has_received:  # Merging the call, or failing it, would lose the signal.
        detail = f"task {task.name}: a send_task call received a signal before a worker could merge it"
        checks_of(task.app).report(Check.CALL_WITHOUT_KEY, task.name, detail, example=call.task_id)
        return None
    ignores_result = {"ignore_result": request.get("ignore_result", task.ignore_result)}
    return unique and replace(unique, copies_result=copies_results(task, ignores_result))


def _fail(task: DurableTask, call: StoredEffect, reason: str) -> None:
    checks_of(task.app).fail(Check.CALL_WITHOUT_KEY, task.name, f"task {task.name}: {reason}", example=call.task_id)


def report_unmarked(task: DurableTask, run: ClaimedTask, request: Mapping[str, Any]) -> None:
    """Report a call that lacks a key, because it was stored by name without a mark, or the key is newer than it.

    The copy of an operator has no `origin`, and a sender that had the task has named the parameters.
    """
    call = run.call
    if call.is_named or run.effect.ordering_key or PARAMETERS in call.message or '"origin":' not in call.message:
        return
    args = request["args"]
    kwargs = request["kwargs"]
    try:
        key = ordering_key(task, args, kwargs, {})
        unique = args and task.outbox_parameters and task.outbox_unique.unique(task.name, args, kwargs, key)
    except catchable():  # Key functions are user code.
        return
    if key or unique:
        detail = f"task {task.name}: a call was stored by an earlier release or version of the task"
        checks_of(task.app).report(Check.CALL_WITHOUT_KEY, task.name, detail, example=run.effect.task_id)
