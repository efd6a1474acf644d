"""Backfills: an operator gives a subscription the stored events that it has never had."""
