"""The stored form of ordering keys and unique keys, and their MongoDB commands."""
