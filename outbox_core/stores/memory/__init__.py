"""In-memory implementations of the ports, for a single process with no external services."""
