"""The in-memory store, for a single process with no external services."""
