"""Append events to a tenant's log, on their own or in a transaction."""
