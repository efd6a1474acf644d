"""Build and parse the names of stored queues.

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
"""

from __future__ import annotations

MAX_QUEUE_CHARS = 200
_LEFT = "#left:"
_LIMIT = "#limit:"
_LARGE = "#large:"
_KEYED = "#keyed:"
_PAGED = "#has-pages:"
ENTRY = "#entry:"
PARKED = "#parked:"
ENDPOINT = "#endpoint:"
"""The prefix of the key of an endpoint's hold. The same key ends the name of the endpoint's stored queue."""


def is_queue_name(name: object) -> bool:
    """Return whether an application may give a queue this name."""
    valid = isinstance(name, str) and len(name) <= MAX_QUEUE_CHARS and name.isprintable()
    return valid and name == broker_queue(str(name))


def limited_queue(queue: str, key: str, *, is_keyed: bool = False) -> str:
    """Return the separate queue for `key`, which is the id of a task or bot, or another `limiter_key`."""
    marked = _marked(queue, _KEYED, after=_with_pages_mark(queue)) if is_keyed else queue
    return f"{marked}{_LIMIT}{key}"


def _marked(queue: str, mark: str, after: str | None = None) -> str:
    name = broker_queue(queue) if after is None else after
    return name + mark + queue.removeprefix(name)


def _with_pages_mark(queue: str) -> str:
    """Return the application's name for a stored queue, followed by the mark for pages if that has it."""
    return broker_queue(queue) + (_PAGED if is_paged(queue) else "")


def is_paged(queue: str) -> bool:
    """Return whether a stored queue has the calls with pages."""
    return _PAGED in queue


def paged_queue(queue: str) -> str:
    """Return the stored queue for those calls of a stored queue that have pages. It must not be a parked one."""
    return queue if is_paged(queue) else _marked(queue, _PAGED)


def parked_queue(queue: str) -> str:
    """Return the stored queue in which the calls of a separate queue are parked."""
    return _marked(unparked_queue(queue), PARKED)


def unparked_queue(queue: str) -> str:
    """Return the stored queue from which a parked queue's calls have come, or any other unchanged."""
    return queue.replace(PARKED, "", 1)


def is_parked(queue: str) -> bool:
    """Return whether a stored queue is a `parked_queue`."""
    return PARKED in queue


def entry_queue(queue: str) -> str:
    """Return the stored queue in which the calls of a separate queue wait for their lasting permits."""
    return _marked(queue, ENTRY, after=_with_pages_mark(queue))


def entered_queue(queue: str) -> str:
    """Return the stored queue for the calls of an `entry_queue` that have those permits, or any other unchanged."""
    return queue.replace(ENTRY, "", 1)


def is_entry(queue: str) -> bool:
    """Return whether a stored queue is an `entry_queue`, parked or not."""
    return ENTRY in queue


def is_keyed(queue: str) -> bool:
    """Return whether a stored queue has the calls with several limits, a key or a cost."""
    return _KEYED in queue


def unkeyed_queue(queue: str) -> str:
    """Return a stored queue without the marks `#parked:`, `#entry:` and `#keyed:`."""
    return unparked_queue(queue).replace(ENTRY, "", 1).replace(_KEYED, "", 1)


def is_separate(queue: str) -> bool:
    """Return whether a stored queue belongs to one task, bot, endpoint or version of `on`."""
    return bool(limiter_key(queue))


def limiter_key(queue: str) -> str:
    """Return the key under which a separate queue's limit or hold is found, or "" for any other stored queue."""
    return queue.partition(_LIMIT)[2]


def task_of(queue: str) -> str:
    """Return the task or bot that owns a stored queue. It is "" for a shared, a left or an endpoint's queue."""
    key = limiter_key(queue)
    return "" if key.startswith((_LEFT, ENDPOINT)) else key


def endpoint_of(queue: str) -> str:
    """Return the digest of the URL whose deliveries wait in a stored queue, or ""."""
    return limiter_key(queue).partition(ENDPOINT)[2]


def left_queue(queue: str, code: str) -> str:
    """Return the stored queue that only the workers with `code` claim. `code` is a task or a version of its `on`."""
    return limited_queue(unlimited_queue(queue), _LEFT + code)


def needed_code(queue: str) -> str:
    """Return the task, bot or version of `on` that a stored queue is for, or ""."""
    return limiter_key(queue).removeprefix(_LEFT)


def is_left_queue(queue: str) -> bool:
    """Return whether a stored queue is a `left_queue`."""
    return limiter_key(queue).startswith(_LEFT)


def broker_queue(queue: str) -> str:
    """Return the application's name for a stored queue."""
    return unlimited_queue(queue).removesuffix(_LARGE).removesuffix(_PAGED)


def unlimited_queue(queue: str) -> str:
    """Return a stored queue without its `#limit:` suffix, and the marks that belong to it."""
    return unkeyed_queue(queue.partition(_LIMIT)[0])


def large_queue(queue: str) -> str:
    """Return the stored queue of the large calls that belong to a stored queue."""
    large = _with_pages_mark(queue) + _LARGE
    if key := limiter_key(queue):
        large = limited_queue(large, key, is_keyed=_KEYED in queue)
    return entry_queue(large) if is_entry(queue) else large


def moved_queue(queue: str, to: str) -> str:
    """Return the stored queue with the same suffixes as `queue` within the application's queue `to`."""
    return to + queue.removeprefix(broker_queue(queue))


def named_queue(queue: str, default_queue: str) -> str:
    """Return a stored queue with the default queue's name filled in, if the application's name in it is empty."""
    return queue if broker_queue(queue) else default_queue + queue


def queue_label(queue: str, default_queue: str) -> str:
    """Return the application's name for a stored queue, or "" if that is `default_queue`."""
    name = broker_queue(queue)
    return "" if name == default_queue else name


def stored_forms(queue: str, default_queue: str) -> tuple[str, ...]:
    """Return the stored queues that a worker claims as one. Its default queue is stored with and without a name."""
    if not default_queue or broker_queue(queue) not in {"", default_queue}:
        return (queue,)
    return moved_queue(queue, ""), moved_queue(queue, default_queue)


def queue_prefixes(queue: str) -> tuple[str, ...]:
    """Return the prefixes of the other stored queues of an application's queue in sort order, except the parked."""
    return queue + ENTRY, queue + _PAGED, queue + _KEYED, queue + _LARGE, queue + _LIMIT


TICKS_SUFFIX = ".outbox-ticks"
"""The suffix of the broker queue to which beat sends the periodic checks, called ticks."""
