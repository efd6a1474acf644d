"""The checks of `outbox doctor`, and the search for overdue work."""
