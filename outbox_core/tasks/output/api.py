"""The methods of `Outbox` that read a task's output."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Future
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.common.ids import Id, as_id, require_event_id, require_id
from outbox_core.engine.run.running import current_tenant
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.tasks.outbox_base import OutboxBase
from outbox_core.tasks.output.model import OutputItem, OutputPage
from outbox_core.tasks.output.polling import Batch, Cursor, OutputPoller, read_batches, read_streams
from outbox_core.tasks.output.sources import Sources, Wanted
from outbox_core.tasks.threads import check_thread_lookup
from outbox_core.tasks.unstored import Unstored, Waits, find_unstored, store_batched

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Generator, Iterator


UNKNOWN_S = 10.0
"""How long a reader waits for an unknown id, whose call may be in a transaction that has not committed yet."""

MAX_OFFSET = 10**9


class OutputMethods(OutboxBase):
    """Reads the output of tasks."""

    def output(self, task_id: Id, after: int = 0, tenant: Id | None = None) -> Generator[OutputItem, None, None]:
        """Yield the items of a call's output after an offset, and wait for more until the call has ended.

        This also waits for the earlier tasks of its chain or chord, and while MongoDB is unavailable. In `OutboxTest`
        it never waits. Raises EffectNotFoundError if the id is unknown for 10 seconds.
        """
        return self._follow(_Reader(self, _cursor(self, task_id, after, tenant)))

    def _follow(self, reader: _Reader) -> Generator[OutputItem, None, None]:
        while not reader.has_ended:
            future = reader.ask()
            try:
                batch = future.result()
            except EffectNotFoundError:
                if reader.is_last_try:
                    raise
                reader.is_last_try = reader.is_overdue() and not self._is_on_its_way(reader)
                continue
            finally:
                future.cancel()
            yield from reader.take(batch)

    def aoutput(self, task_id: Id, after: int = 0, tenant: Id | None = None) -> AsyncGenerator[OutputItem, None]:
        """Like `output`, for `async for`. It does not block the event loop."""
        return self._afollow(_Reader(self, _cursor(self, task_id, after, tenant)))

    async def _afollow(self, reader: _Reader) -> AsyncGenerator[OutputItem, None]:
        while not reader.has_ended:
            future = reader.ask()
            try:
                batch = await asyncio.wrap_future(future)
            except EffectNotFoundError:
                if reader.is_last_try:
                    raise
                reader.is_last_try = reader.is_overdue() and not await asyncio.to_thread(self._is_on_its_way, reader)
                continue
            for item in reader.take(batch):
                yield item

    def _is_on_its_way(self, reader: _Reader) -> bool:
        """Return whether a worker will store the call. Raises InvalidInputError if the reader must do that first."""
        wanted = reader.cursor.wanted
        found = self._unstored_call(wanted)
        if found and found.waits in {Waits.IN_BLOCK, Waits.FOR_OUTCOME, Waits.FOR_COMMIT}:
            raise InvalidInputError(f"task {wanted.task_id} is {found.waits}; read its output after that")
        return found is not None and not reader.is_in_test

    def _unstored_call(self, wanted: Wanted) -> Unstored | None:
        found = (find_unstored(self.store, self._rows_wait, wanted.task_id, one) for one in wanted.searched)
        return next(filter(None, found), None)

    def output_page(
        self, task_id: Id, *, after: int | None = None, limit: int = 200, tenant: Id | None = None
    ) -> OutputPage:
        """Return the last `limit` items of a call's output, or the first ones after an offset, without waiting.

        The page may be shorter although more items follow. Raises EffectNotFoundError.
        """
        from outbox_core.engine.mongo.client import UnlessIndexIsPending  # noqa: PLC0415 - it imports the driver

        cursor = _cursor(self, task_id, 0 if after is None else after, tenant)
        _require_number("limit", limit, least=1)
        with suppress(EffectNotFoundError), UnlessIndexIsPending():
            return self._page(cursor, limit, is_last=after is None)
        if self._unstored_call(cursor.wanted):
            return OutputPage((), has_ended=False)
        return self._page(cursor, limit, is_last=after is None)  # It may have been stored since the first read.

    def _page(self, cursor: Cursor, limit: int, *, is_last: bool) -> OutputPage:
        from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

        items: list[OutputItem] = []
        with self.store.part(MongoOutput).reading() as reads:
            source = Sources(reads, [cursor.wanted]).source(cursor.wanted)
            if is_last and source.key:
                last = reads.end(source.key).offset - 1
                cursor = Cursor(cursor.wanted, max(0, last - limit), is_aligned=last <= limit)
            reader = _Reader(self, cursor)
            while len(items) < limit and not reader.has_ended:
                batch = read_streams(reads, {reader.cursor: source})[reader.cursor]
                items += islice(reader.take(batch), limit + 1 - len(items))
                if not batch.pages:
                    break
        return OutputPage(tuple(items[:limit]), reader.has_ended and len(items) <= limit)


def _cursor(outbox: OutboxBase, task_id: Id, after: int, tenant: Id | None) -> Cursor:
    require_event_id(as_id(task_id), "task_id")
    _require_number("after", after, least=0)
    tenant_id = None if tenant is None else require_id(as_id(tenant), "tenant")
    check_thread_lookup(outbox.runtime.checks, as_id(task_id), tenant)
    store_batched(as_id(task_id))
    return Cursor(Wanted(as_id(task_id), tenant_id, current_tenant.get()), after, is_aligned=after == 0)


def _require_number(name: str, value: object, *, least: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= MAX_OFFSET:
        raise InvalidInputError(f"{name} must be a whole number from {least} to {MAX_OFFSET:,}; got {value!r:.80}")


class _Reader:
    """One caller's place in a stream."""

    def __init__(self, outbox: OutboxBase, cursor: Cursor) -> None:
        from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

        self._outbox = outbox
        self._after = cursor.after
        self._unknown_since: float | None = None
        self.cursor = cursor
        self.has_ended = False
        self.is_in_test = outbox.store.part(MongoOutput).is_in_memory
        self.is_last_try = False
        """Whether to give up if the call is still unknown. The relay may have stored it since the last read."""

    def ask(self) -> Future[Batch]:
        """Ask for the next batch. In a test, the stream ends with the items that are stored."""
        if not self.is_in_test:
            return self._outbox.store.part(OutputPoller).submit(self.cursor)
        batch = self._read()
        future: Future[Batch] = Future()
        future.set_result(batch._replace(has_ended=not batch.pages))
        return future

    def _read(self) -> Batch:
        """Read the next batch now, even if it is empty."""
        from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

        with self._outbox.store.part(MongoOutput).reading() as reads:
            result = read_batches(reads, [self.cursor])[self.cursor]
        if isinstance(result, Exception):
            raise result
        return result

    def take(self, batch: Batch) -> Iterator[OutputItem]:
        """Move past a batch, and yield its new items."""
        self._unknown_since = None
        self.is_last_try = False
        self.has_ended = batch.has_ended
        for page in batch.pages:
            self.cursor = Cursor(self.cursor.wanted, page.end.offset - 1, is_aligned=True)
            yield from page.items(self._after)

    def is_overdue(self) -> bool:
        """Note that the call is unknown. Returns True each time that this has lasted for UNKNOWN_S."""
        now = time.monotonic()
        self._unknown_since = self._unknown_since or now
        if now - self._unknown_since < UNKNOWN_S and not self.is_in_test:
            return False
        self._unknown_since = None
        return True
