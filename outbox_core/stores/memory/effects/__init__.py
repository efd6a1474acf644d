"""Effects and run records in memory."""
