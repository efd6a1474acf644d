"""Verify that every drained event has its effects."""
