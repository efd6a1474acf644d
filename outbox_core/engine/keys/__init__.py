"""Ordering keys and unique keys: their model, stored form and queries."""
