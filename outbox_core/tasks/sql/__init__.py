"""Calls in a SQL transaction, and their relay to MongoDB."""
