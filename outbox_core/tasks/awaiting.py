"""The methods with which async code sends signatures, and awaits and revokes their results."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from celery import states
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import EagerResult, ResultSet, assert_will_not_block

from outbox_core.common.ids import as_id
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.tasks.internals import is_awaited, keep_result, unproxied
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.sending.confirming import confirmed
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.watches import watch_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence


async def aget(
    result: Any,
    timeout: float | None = None,  # noqa: ASYNC109 - as in `get`
    *,
    propagate: bool = True,
    interval: float = 0.5,
    disable_sync_subtasks: bool = True,
) -> Any:
    """Like `get`, without blocking the event loop. It needs the result backend "outbox"."""
    if disable_sync_subtasks:
        assert_will_not_block()
    own = [one for one in _members(result) if _is_pending(one) and not one.ignored]
    earlier = [one for one in _earlier(result) if _is_pending(one)] if propagate and own else []
    if own:
        _require_stored(own)
        deadline = asyncio.timeout(timeout)
        try:
            async with deadline:
                await _wait(own, earlier, interval, propagate=propagate)
        except TimeoutError:
            if not deadline.expired():
                raise
            raise ResultTimeoutError("The operation timed out.") from None
    return _value(result, propagate=propagate)


async def _wait(own: Sequence[Any], earlier: Sequence[Any], interval: float, *, propagate: bool) -> None:
    """Give results their values. As in Celery, the failure of an `earlier` task of the chain ends the wait."""
    by_id: dict[str, list[Any]] = {}
    for one in (*own, *earlier):
        by_id.setdefault(one.id, []).append(one)
    missing = {one.id for one in own}
    async with aclosing(_backend_of(own[0]).aget_many(by_id, interval)) as ready:  # type: ignore[type-var]
        async for task_id, meta in ready:
            for one in by_id[task_id]:
                while not await _keep(one, meta):  # noqa: ASYNC110 - an earlier task of its canvas is polled
                    await asyncio.sleep(interval)
                one.maybe_throw(propagate=propagate)
            missing.discard(task_id)
            if not missing:
                return


async def _keep(result: Any, meta: Any) -> bool:
    """Give a result a final state, and return whether it has taken it."""
    if watch_of(result).call:  # It reads MongoDB.
        await asyncio.to_thread(keep_result, result, dict(meta))
    else:
        keep_result(result, dict(meta))
    return not _is_pending(result)


async def astate(result: Any) -> str:
    """Return `state`, without blocking the event loop. Raises TransientError.

    A group has failed or is revoked if a member has or is, has succeeded or is pending if all have or are, and has
    otherwise started.
    """
    members = list(_members(result))
    pending = list(filter(_is_pending, members))
    metas = await _backend_of(pending[0]).aread_results(one.id for one in pending) if pending else {}
    for one in pending:
        if watch_of(one).call:
            metas[as_id(one.id)] = await asyncio.to_thread(confirmed, one, metas[as_id(one.id)])
    found = {metas[as_id(one.id)]["status"] if _is_pending(one) else one.state for one in members}
    if not isinstance(result, ResultSet) or found == {states.PENDING}:
        return str(found.pop())
    if found <= {states.SUCCESS}:
        return str(states.SUCCESS)
    return str(next((state for state in (states.FAILURE, states.REVOKED) if state in found), states.STARTED))


async def arevoke(result: Any, **options: Any) -> None:
    """Like `revoke`, without blocking the event loop."""
    await _in_thread(result.app, lambda _: result.revoke(**options), None)


async def aapply_async(signature: Any, *args: Any, session: object = None, **options: Any) -> Any:
    """Like `apply_async`, without blocking the event loop. `session` may be asynchronous."""
    return await apply_in_thread(signature, args, options, session)


async def apply_in_thread(target: Any, args: Sequence[Any], options: Mapping[str, Any], session: object) -> Any:
    """Call `apply_async` of a task or a signature in a thread."""

    def send(usable: object) -> Any:
        given = {} if usable is None else {"session": usable}
        return target.apply_async(*args, **options, **given)

    app = unproxied(target.app)
    return await _in_thread(app, send, transaction_of(session, getattr(app, "outbox", None)))


def replies_by_message(backend: object) -> bool:
    """Return whether a result backend needs the broker for each call. Other backends need no notice of one."""
    from celery.backends.rpc import RPCBackend  # noqa: PLC0415 - Celery also loads backends on first use

    return isinstance(backend, RPCBackend)


async def adelay(signature: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Like `delay`, without blocking the event loop."""
    return await aapply_async(signature, args, kwargs)


RESULT_METHODS = (aget, astate, arevoke)
SIGNATURE_METHODS = (aapply_async, adelay)


async def _in_thread(app: Any, call: Any, session: object) -> Any:
    if not hasattr(app, "outbox"):
        return await asyncio.to_thread(call, session)
    return await app.outbox._in_thread(call, session)  # noqa: SLF001 - it is not for applications


def _members(result: Any) -> Iterator[Any]:
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from _members(member)
    else:
        yield result


def _earlier(result: Any) -> Iterator[Any]:
    while (result := getattr(result, "parent", None)) is not None:
        yield from _members(result)


def _is_pending(result: Any) -> bool:
    return not isinstance(result, EagerResult) and is_awaited(result)


def _value(result: Any, *, propagate: bool) -> Any:
    if isinstance(result, ResultSet):
        return [_value(member, propagate=propagate) for member in result.results]
    return None if result.ignored and _is_pending(result) else result.maybe_throw(propagate=propagate)


def _backend_of(result: Any) -> OutboxBackend:
    backend = result.backend
    if not isinstance(backend, OutboxBackend):
        raise ConfigurationError(
            f'aget and astate need result_backend="outbox", not {type(backend).__name__}; call get() in a thread'
        )
    return backend


def _require_stored(results: Sequence[Any]) -> None:
    _backend_of(results[0])
    batch = current_batch.get()
    if batch is not None and batch.holds({one.id for one in results}):
        raise InvalidInputError(
            "this call is stored when its `async with` block ends; await its result after the block"
        )
