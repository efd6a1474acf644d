"""Queue names in effects. "" is the default queue.

A bot or task with a limit has a stored queue of its own within its broker queue, so other claims never read its
backlog, and its retries, replays and resumed effects all need a permit.
"""

MAX_QUEUE_CHARS = 200
_LIMIT = "#limit:"


def is_queue_name(name: object) -> bool:
    """Return whether an application may give a queue this name."""
    valid = isinstance(name, str) and len(name) <= MAX_QUEUE_CHARS and name.isprintable()
    return valid and name == broker_queue(str(name))


def limited_queue(queue: str, bot_id: str) -> str:
    """Return the stored queue of a bot or task with a limit."""
    return f"{queue}{_LIMIT}{bot_id}"


def limited_bot(queue: str) -> str:
    """Return the bot or task whose limit applies to a stored queue, or ""."""
    return queue.partition(_LIMIT)[2]


def broker_queue(queue: str) -> str:
    """Return the application's name for a stored queue."""
    return queue.partition(_LIMIT)[0]
