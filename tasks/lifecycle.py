"""The Celery tasks that poll and wake lifecycle consumers and prune their streams."""

from tasks.app import app

consumers_tick = app.tasks["outbox.consumers_tick"]
poll_consumer = app.tasks["outbox.poll_consumer"]
wake_consumers = app.tasks["outbox.wake_consumers"]
prune = app.tasks["outbox.prune"]
