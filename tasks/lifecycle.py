"""The Celery tasks that poll and wake lifecycle consumers and prune their streams."""

from tasks.app import registered

consumers_tick = registered["consumers_tick"]
poll_consumer = registered["poll_consumer"]
wake_consumers = registered["wake_consumers"]
prune = registered["prune"]
