"""The Celery tasks that receive the drain, sweep and repair ticks."""

from tasks.app import app

drain_tick = app.tasks["outbox.drain_tick"]
sweep_tick = app.tasks["outbox.sweep_tick"]
repair_undrained = app.tasks["outbox.repair_undrained"]
