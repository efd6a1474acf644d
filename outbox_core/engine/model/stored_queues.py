"""The stored queue as a value, and its text in a document.

A stored queue is the queue in an effect's document. An application's queue is divided into several, so that a claim
does not read a backlog that cannot start.

- `QUEUE` is shared by all work that needs none of the others. An empty name means the default queue.
- `QUEUE#large:` has large calls.

The calls whose steps are in pages have `QUEUE#has-pages:` in place of `QUEUE`.

Each name can have one of these suffixes, which makes it a separate queue:

- `#limit:TASK` has the work of one task or bot that has a limit or a batch, or for which a worker has no code. The name
  does not say which, so ask the runtime. Under a limit, every claim needs a permit, even that of a retry.
- `#limit:#left:CODE`, a left queue, has work that only the workers with a certain task, or with one version of its
  `on`, may claim. For example, if worker A claims a call of `invoice` that only worker B's release can run, A moves the
  call to this queue, and B claims it there. Calls also wait there for the keys and costs that they lack.
- `#limit:#endpoint:DIGEST` has the webhook deliveries to one URL that is busy or on hold.

The separate queue of a task can have three more marks, directly after `QUEUE`:

- `#keyed:` has the calls that have several limits, a key or a cost.
- `#entry:`, before that, has the calls that wait for a permit of a limit with `until="finished"`; see
  `engine/limits/lasting.py`.
- `#parked:`, which comes first, has the calls that wait in the line of a full key; see `engine/limits/lines.py`.

It can also end with a version. Such a queue is under the task's limits too, so its calls need not leave it to run.

- `#version:N` has the calls of version N that a worker without that version has met.
- `#version:new` has the calls that have not started, and that a worker has left to those with a newer version.

The whole grammar is `QUEUE[#parked:][#has-pages:][#entry:][#keyed:][#large:][#limit:KEY[#version:VERSION]]`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from collections.abc import Callable

MAX_QUEUE_CHARS = 200
_LEFT = "#left:"
_LIMIT = "#limit:"
_LARGE = "#large:"
_KEYED = "#keyed:"
_PAGED = "#has-pages:"
ENTRY = "#entry:"
PARKED = "#parked:"
VERSION_MARK = "#version:"
NEW_CALLS = "new"
ENDPOINT = "#endpoint:"
"""The prefix of the key of an endpoint's hold. The same key ends the name of the endpoint's stored queue."""
_SEPARATE = f"{_LIMIT}(.+?)(?:{VERSION_MARK}(-?[1-9][0-9]{{0,18}}|{NEW_CALLS}))?"
_GRAMMAR = re.compile(f"(.*?)({PARKED})?({_PAGED})?({ENTRY})?({_KEYED})?({_LARGE})?(?:{_SEPARATE})?", re.DOTALL)
# Without this annotation, mypy would let `parse` take any hashable argument.
_cached: Callable[[Callable[[str], StoredQueue]], Callable[[str], StoredQueue]] = lru_cache(maxsize=4096)


@dataclass(frozen=True)
class StoredQueue:
    """A parsed stored queue. `str()` returns its text, to which it is never equal."""

    name: str = ""
    """The application's name for the queue, or "" for the default queue."""
    is_parked: bool = False
    is_paged: bool = False
    is_entry: bool = False
    is_keyed: bool = False
    is_large: bool = False
    key: str = ""
    """The key under which a separate queue's limit or hold is found, or "" for a shared queue."""
    version: str = ""
    """The number of the version that a worker needs to claim from the queue, NEW_CALLS, or "" if it needs none."""

    @staticmethod
    @_cached
    def parse(text: str) -> StoredQueue:
        """Return the stored queue with this text. What does not fit the grammar stays in the name, so none is lost."""
        name, *marks, key, version = cast("re.Match[str]", _GRAMMAR.fullmatch(text)).groups("")  # Any text matches.
        parked, paged, entry, keyed, large = map(bool, marks)
        return StoredQueue(name, parked, paged, entry, keyed, large, key, version)

    def __str__(self) -> str:
        marks = PARKED * self.is_parked + _PAGED * self.is_paged + ENTRY * self.is_entry + _KEYED * self.is_keyed
        separate = self.key and _LIMIT + self.key + (self.version and VERSION_MARK + self.version)
        return self.name + marks + _LARGE * self.is_large + separate

    @property
    def task(self) -> str:
        """The task or bot that owns the queue. It is "" for a shared, a left or an endpoint's queue."""
        return "" if self.key.startswith((_LEFT, ENDPOINT)) else self.key

    @property
    def endpoint(self) -> str:
        """The digest of the URL whose deliveries wait in the queue, or ""."""
        return self.key.partition(ENDPOINT)[2]

    @property
    def is_left(self) -> bool:
        """Whether only the workers with `needed_code` claim from the queue."""
        return self.key.startswith(_LEFT)

    @property
    def needed_code(self) -> str:
        """The task, bot or version of `on` that the queue is for, or ""."""
        return self.key.removeprefix(_LEFT)

    @property
    def parked(self) -> StoredQueue:
        """The queue in which the calls of this separate queue are parked."""
        return replace(self, is_parked=True)

    @property
    def unparked(self) -> StoredQueue:
        """The queue from which a parked queue's calls have come. Any other queue is unchanged."""
        return replace(self, is_parked=False)

    @property
    def shared(self) -> StoredQueue:
        """The queue without its key, and without the marks that belong to a key."""
        return StoredQueue(self.name, is_paged=self.is_paged, is_large=self.is_large)

    @property
    def large(self) -> StoredQueue:
        """The queue of the large calls that belong to this one."""
        return replace(self, is_parked=False, is_keyed=self.is_keyed and bool(self.key), is_large=True)

    def left_for(self, code: str) -> StoredQueue:
        """Return the queue that only the workers with `code` claim. `code` is a task or a version of its `on`."""
        return replace(self.shared, key=_LEFT + code)

    def of_version(self, task: str, version: str) -> StoredQueue:
        """Return the separate queue for one version of a task, or for any version if that is ""."""
        return replace(self, is_parked=False, key=task, version=version)

    def named(self, default_queue: str) -> StoredQueue:
        """Return the queue with the default queue's name filled in, if its name is empty."""
        return self if self.name else StoredQueue.parse(f"{default_queue}{self}")

    def label(self, default_queue: str) -> str:
        """Return the application's name for the queue, or "" if that is `default_queue`."""
        return "" if self.name == default_queue else self.name

    def forms(self, default_queue: str) -> tuple[str, ...]:
        """Return the texts that a worker claims as one queue. Its default queue is stored with and without a name."""
        if not default_queue or self.name not in {"", default_queue}:
            return (str(self),)
        suffixes = str(self).removeprefix(self.name)
        return suffixes, default_queue + suffixes


def is_queue_name(name: object) -> bool:
    """Return whether an application may give a queue this name."""
    if not isinstance(name, str) or len(name) > MAX_QUEUE_CHARS or not name.isprintable():
        return False
    marks = (PARKED, ENTRY, _KEYED, _LIMIT, VERSION_MARK)
    return not name.endswith((_LARGE, _PAGED)) and not any(mark in name for mark in marks)


def queue_prefixes(queue: str) -> tuple[str, ...]:
    """Return the prefixes of the other stored queues of an application's queue in sort order, except the parked."""
    return queue + ENTRY, queue + _PAGED, queue + _KEYED, queue + _LARGE, queue + _LIMIT


TICKS_SUFFIX = ".outbox-ticks"
"""The suffix of the broker queue to which beat sends the periodic checks, called ticks."""
