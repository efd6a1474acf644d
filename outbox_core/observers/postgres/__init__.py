"""Consumers, and the stream of an observed table's changes, in PostgreSQL."""
