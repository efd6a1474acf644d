"""The queries that search and erase events."""
