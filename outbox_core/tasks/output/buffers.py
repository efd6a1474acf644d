"""The items that one run has written and that are not stored yet."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING
from uuid import uuid4

from outbox_core.engine.telemetry.meters import LASTING_FAILURE_S, Alarm
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.output.model import MAX_PAGE_ITEMS, MAX_STREAM_BYTES, End, Entry, Page, Position
from outbox_core.tasks.output.streams import is_shared, stream_of

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.telemetry.meters import Meters

_FULL_PAGE_BYTES = 64 * 1024


class Buffer:
    """One run's unstored items, and what it knows about its stream. The `Flusher`'s lock protects it."""

    def __init__(self, effect: Effect, claim_id: str, meters: Meters) -> None:
        self.key = stream_of(effect)
        self.tenant_id = effect.tenant_id
        self.effect_id = effect.effect_id
        self.task_id = effect.task_id
        self.claim_id = claim_id
        self._meters = meters
        self.token = uuid4().hex
        self.entries: deque[Entry] = deque()
        self.size = 0
        """The size of `entries`."""
        self.written = 0
        """The number of entries that were ever added."""
        self.awaited = 0
        """The number of those that a step or the outcome waits for."""
        self.end = End()
        self._is_shared = is_shared(effect)
        self.must_find_end = self._is_shared
        """Whether another run has probably added pages. A stream's own call first assumes that it is empty."""
        self.page: Page | None = None
        """The page that is being stored. It is sent unchanged until it is known whether it was."""
        self.next_tick = 0.0
        self.retry_at = 0.0
        self.failures = 0
        self._failing_since = 0.0
        self.is_discarding = False
        self.error: Exception | None = None
        """Why items that `write` had accepted cannot be stored."""

    def add(self, entry: Entry) -> None:
        """Add an item. Raises InvalidInputError if the stream is full, which also bounds this buffer."""
        self._require_room(self.size + entry.size)
        self.entries.append(entry)
        self.size += entry.size
        self.written += 1

    def _require_room(self, size: int) -> None:
        if self.end.size + size > MAX_STREAM_BYTES:
            raise InvalidInputError(f"the output of a call cannot exceed {MAX_STREAM_BYTES // 2**20} MiB")

    def has_handled(self, count: int) -> bool:
        """Return whether the first `count` entries are stored or discarded."""
        return self.written - len(self.entries) >= count

    @property
    def due_at(self) -> float:
        """When its next page is to be sent."""
        is_full = self.size >= _FULL_PAGE_BYTES or len(self.entries) >= MAX_PAGE_ITEMS
        is_urgent = is_full or not self.has_handled(self.awaited)
        return self.retry_at if is_urgent else max(self.retry_at, self.next_tick)

    def begin_page(self) -> None:
        """Make `page` from the oldest entries. Raises InvalidInputError if other runs have filled the stream."""
        entries = []
        size = 0
        for entry in islice(self.entries, MAX_PAGE_ITEMS):
            entries.append(entry)
            size += entry.size
            if size >= _FULL_PAGE_BYTES:
                break
        self._require_room(size)
        end = End(self.end.offset + len(entries), self.end.size + size)
        self.page = Page(Position(self.key, self.end.offset), end, self.task_id, self.token, entries)

    def note_stored(self, page: Page, next_tick: float) -> None:
        """Remove the entries of its page."""
        for _ in page.entries:
            self.size -= self.entries.popleft().size
        self.end = page.end
        self.must_find_end = self._is_shared
        self.page = None
        self.next_tick = next_tick
        self.failures = 0

    def note_failure(self, error: Exception, now: float) -> None:
        """Count a failed insert or read, and raise an alarm if they have failed for long."""
        if not self.failures:
            self._failing_since = now
        self.failures += 1
        if now - self._failing_since >= LASTING_FAILURE_S:
            text = f"task {self.task_id} of tenant {self.tenant_id} waits, because its output cannot be stored: {error}"
            self._meters.alarm(Alarm.FAILING_WRITE, "output", text)

    def note_overtaken(self) -> None:
        """Note that another run's page is in the place of its own."""
        self.page = None
        self.must_find_end = True

    def refuse(self, error: Exception) -> None:
        """Discard the items, and raise an alarm. The error cannot fail a task whose handler has written them."""
        self.error = error
        self.discard()
        text = f"output of task {self.task_id} of tenant {self.tenant_id} was refused: {error}"
        self._meters.alarm(Alarm.FAILING_WRITE, "refused output", text)

    def discard(self) -> None:
        """Store nothing more, because of an error or because the run has lost its claim."""
        self.is_discarding = True
        self.entries.clear()
        self.size = 0
        self.page = None
