"""The queries that check the database and find overdue work."""
