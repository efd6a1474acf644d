"""Find and keep the calls that were dropped because a task with another name or other arguments has their id.

The arguments of the two encoded calls are compared, to tell a repetition from another call with the same id.
"""

from __future__ import annotations

import json
import pickle
from contextlib import nullcontext
from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.django_schemas import SCHEMA_HEADER, have_other_schemas
from outbox_core.common.ids import RANDOM_UUID, fitting_id, is_built_in, join_key, task_key
from outbox_core.common.limits import MAX_EVENT_ID_CHARS
from outbox_core.common.reused_ids import FIRST_ARGUMENTS, ReusedId, keeps_dropped
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.call_messages import ENCODED, read_message
from outbox_core.engine.model.chunks import LARGE, OUTLINED_ARGS, chunk_ids, is_large, joined
from outbox_core.engine.model.states import REPLAY, RERUN
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.display import PARAMETERS
from outbox_core.tasks.sending.watches import dropped_error, note_written

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.common.checks import Checks
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant

    Decode = Callable[[str], Mapping[str, Any]]


def reused_task_ids(
    store: Store, checks: Checks, calls: Sequence[NewTask], within: object, decode: Decode | None = None
) -> list[ReusedId]:
    """Return the dropped calls whose ids belong to other tasks, and keep those that have other arguments.

    Without calls, nothing is read. `decode` is needed to compare arguments that are not JSON.
    """
    dropped = [call for call in calls if not is_built_in(call.bot_id)]
    stored = {}
    for tenant_id in {call.tenant_id for call in dropped}:
        task_ids = [call.task_id for call in dropped if call.tenant_id == tenant_id]
        for task in read_duplicates(store.tenant(tenant_id), task_ids, within, with_message=True):
            stored[task.effect_id] = task
    pairs = ((call, stored.get(task_key(call.tenant_id, call.task_id))) for call in dropped)
    compared = (compare_duplicate(store, checks, call, task, within, decode) for call, task in pairs if task)
    return list(filter(None, compared))


def compare_duplicate(
    store: Store, checks: Checks, call: NewTask, stored: StoredEffect, within: object, decode: Decode | None
) -> ReusedId | None:
    """Return the reused id if a dropped call and the stored one differ in task or schema.

    If they differ in their arguments, the call is kept as a failed one, and its result raises.
    """
    name = call.bot_id
    if not stored.is_replacement:  # Otherwise it has taken over the id from a call of an unknown task.
        if is_built_in(stored.name):
            return None
        if stored.name != name:
            return ReusedId("task", call.task_id, name, stored.name)
        if has_other_schema(call, stored.message):
            return ReusedId("task", call.task_id, name, name, is_in_other_schema=True)
    if checks.allows(Check.DUPLICATE_DIFFERS, name) or not is_other_call(store, call, stored, decode):
        return None
    detail = f"task {name}: a call has the task_id of one with other arguments"
    checks.report(Check.DUPLICATE_DIFFERS, name, detail, example=call.task_id)
    error = dropped_error(call)
    if keeps_dropped.get():
        kept = _as_failed(call)
        tenant = store.tenant(call.tenant_id)
        with _joining(tenant, within) as transaction:
            tenant.effects.enqueue([kept], transaction, in_application=True, marks=False)
        error += f", or run this one with `outbox tasks retry {kept.task_id}`"
    note_written(call, is_duplicate=True, error=error)
    return None


def _as_failed(call: NewTask) -> NewTask:
    """Return a dropped call as a failed one with an id of its own, which is the same if the call is repeated.

    It has no undo, because cancelling it would then undo the work of the call that has run.
    """
    suffix = ":dropped:" + fitting_id(join_key(call.task_id, arguments_digest(call)))[:12]
    return replace(
        call,
        task_id=call.task_id[: MAX_EVENT_ID_CHARS - len(suffix)] + suffix,
        error=dropped_error(call),
        may_exist=True,
        unique=None,
        undo="",
        members=tuple(member for member in call.members if member.task_id != call.task_id),
    )


def read_duplicates(
    store: Tenant, task_ids: Sequence[str], within: object, *, with_message: bool = False
) -> Sequence[StoredEffect]:
    """Read tasks as `within` sees them, which is an OutboxTransaction, a session or None."""
    with _joining(store, within) as transaction:
        return store.effects.relatives(task_ids, transaction, with_message=with_message)


def _joining(store: Tenant, within: object) -> AbstractContextManager[Transaction | None]:
    if within is None:
        return nullcontext()
    return (
        nullcontext(within.transaction) if isinstance(within, OutboxTransaction) else store.transactions.adopt(within)
    )


def arguments_digest(call: NewTask) -> str:
    """Return a hash of a call's task and arguments. Equal ones may have other hashes, unless they are small JSON."""
    request = json.loads(call.message)
    if ENCODED in request or LARGE in request:
        arguments: object = [request.get(name) for name in (ENCODED, LARGE, OUTLINED_ARGS, "kwargs")]
    else:
        arguments = _by_name(request, request.get(PARAMETERS, ()))
    return sha256(json.dumps([call.bot_id, arguments], sort_keys=True).encode()).hexdigest()[:16]


def with_first_arguments(call: NewTask) -> NewTask:
    """Record the hash of a call whose id may be used again. The random id of a task in a canvas is not."""
    is_random = (call.place or call.members) and RANDOM_UUID.fullmatch(call.task_id)
    if not call.may_exist or is_random or call.retries or FIRST_ARGUMENTS in call.trace or is_built_in(call.bot_id):
        return call
    return replace(call, trace={**call.trace, FIRST_ARGUMENTS: arguments_digest(call)})


def is_other_call(store: Store, call: NewTask, stored: StoredEffect, decode: Decode | None) -> bool:
    """Return whether a call has other arguments than those with which the stored call of its id was made."""
    first = stored.trace_entry(FIRST_ARGUMENTS)
    if stored.is_erased or stored.debounce_key or first == arguments_digest(call):
        return False
    if (stored.is_replacement or stored.replaced_by) and read_message(call.message).get("replaced_task_nesting"):
        return False  # It is that call's own replacement.
    if stored.is_replacement:
        return bool(first) and ENCODED not in call.message  # Encryption gives equal arguments different texts.
    # A retry may have replaced the arguments, and an operator's retry resets the count of retries.
    was_retried = stored.retries or any(entry.edge in {REPLAY.name, RERUN.name} for entry in stored.history)
    return bool(first or not was_retried) and has_other_arguments(store, call, stored.message, decode)


def has_other_arguments(store: Store, call: NewTask, first_message: str, decode: Decode | None = None) -> bool:
    """Return whether a call's arguments certainly differ from those in a message. Never raises.

    Without `decode`, only JSON is read, so no code of the application runs.
    """
    if call.message == first_message:
        return False
    try:
        texts = _with_large_values(store, call, [call.message, first_message])
        requests = [json.loads(text) for text in texts]
        if any(ENCODED in request for request in requests):
            if decode is None:
                return False
            requests = [decode(text) for text in texts]
        parameters = max((request.get(PARAMETERS, ()) for request in requests), key=len)
        new, first = (_by_name(request, parameters) for request in requests)
        return not _is_same(new, first)
    except catchable():  # A chunk may be unreadable, and decoders and comparisons are user code.
        return False


def has_other_schema(call: NewTask, first_message: str) -> bool:
    """Return whether a call certainly belongs to another Django schema than the one in a message."""
    return SCHEMA_HEADER in call.message and have_other_schemas(read_message(call.message), read_message(first_message))


def has_other_value(text: str, first_text: str) -> bool:
    """Return whether two JSON texts certainly have different values."""
    try:
        return not _is_same(json.loads(text), json.loads(first_text))
    except (ValueError, RecursionError):
        return False


def _with_large_values(store: Store, call: NewTask, messages: Sequence[str]) -> list[str]:
    """Put the chunks back into messages. A chunk's id is its hash, so those that the call carries are not read."""
    chunks = {chunk.chunk_id: chunk.text for chunk in call.chunks}
    if missing := {chunk_id for message in messages for chunk_id in chunk_ids(message)} - chunks.keys():
        chunks.update(store.tenant(call.tenant_id).effects.chunks(sorted(missing)))
    return [json.dumps(joined(json.loads(text), chunks, json.loads)) if is_large(text) else text for text in messages]


def _by_name(request: Mapping[str, Any], parameters: Sequence[str]) -> tuple[object, object]:
    """Return the arguments in a form that does not depend on whether they were passed by position or by name."""
    args = request["args"]
    named = dict(zip(parameters, args, strict=False))
    return list(args[len(parameters) :]), {**named, **request["kwargs"]}


def _is_same(one: object, other: object) -> bool:
    """Values such as NaN are unequal to their copies, so their pickled forms are compared too."""
    if one == other:
        return True
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_is_same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(_is_same(*pair) for pair in zip(one, other, strict=True))
    return pickle.dumps(one) == pickle.dumps(other)
