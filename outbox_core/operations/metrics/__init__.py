"""The metrics that are read from the database."""
