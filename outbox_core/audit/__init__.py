"""Check that every drained event has its effects, and recreate missing ones."""
