"""Cron schedules, which append one event per occurrence."""
