"""List, replay and discard dead letters."""
