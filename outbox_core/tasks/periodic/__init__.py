"""Periodic tasks: stored schedules, each of whose occurrences is one call."""
