"""Lifecycle streams and consumers on PostgreSQL, for the rows of an application's own table."""
