"""The MongoDB store. All queries and driver calls are in this package."""
