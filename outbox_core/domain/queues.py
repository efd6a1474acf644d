"""Queue names in effects and hints. "" is the default queue.

A bot or task with a limit has a stored queue of its own within its broker queue, so other claims never read its
backlog, and its retries, replays and resumed effects all need a permit.
"""

from outbox_core.domain.identity import is_id

MAX_QUEUE_CHARS = 200
_LIMIT = "#limit:"
ORDERING = "#ordering"
"""The suffix of a hint's queue that asks a worker to unblock ordered effects."""


def is_queue_name(name: object) -> bool:
    """Return whether an application may give a queue this name."""
    valid = isinstance(name, str) and len(name) <= MAX_QUEUE_CHARS and name.isprintable()
    return valid and name == broker_queue(str(name))


def is_hinted_queue(name: object) -> bool:
    """Return whether a value can be the queue of a hint."""
    return (
        isinstance(name, str) and is_queue_name(broker_queue(name)) and (_LIMIT not in name or is_id(limited_bot(name)))
    )


def limited_queue(queue: str, bot_id: str) -> str:
    """Return the stored queue of a bot or task with a limit."""
    return f"{queue}{_LIMIT}{bot_id}"


def limited_bot(queue: str) -> str:
    """Return the bot or task whose limit applies to a stored queue, or ""."""
    return queue.partition(_LIMIT)[2]


def broker_queue(queue: str) -> str:
    """Return the application's name for a stored or hinted queue."""
    return queue.partition(_LIMIT)[0].removesuffix(ORDERING)
