"""Effects and run records in MongoDB."""
