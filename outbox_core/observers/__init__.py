"""Deliver committed deletions and restores, in order, to consumers with durable cursors."""
