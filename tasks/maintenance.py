"""The Celery tasks that receive the drain, sweep and repair ticks."""

from tasks.app import registered

drain_tick = registered["drain_tick"]
sweep_tick = registered["sweep_tick"]
repair_undrained = registered["repair_undrained"]
