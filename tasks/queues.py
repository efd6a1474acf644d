"""Read the length of a broker queue."""

from __future__ import annotations

from typing import Any


def waiting_in(producer: Any, queue: str) -> int:  # noqa: ANN401 - kombu's producer
    """Return the number of queued messages across all priorities. Broker errors propagate.

    Declares the queue with the same options as the workers, which creates it if it is missing.
    """
    found = producer.channel.queue_declare(queue=queue, durable=True, exclusive=False, auto_delete=False)
    return int(found.message_count)
