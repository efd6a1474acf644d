"""List, search and erase stored events."""
