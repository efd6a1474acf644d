"""The queries that prune events and their run records."""
