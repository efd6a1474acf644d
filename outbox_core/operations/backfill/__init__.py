"""Backfills: an operator gives a subscription stored events."""
