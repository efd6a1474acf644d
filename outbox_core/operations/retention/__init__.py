"""Delete events, run records, dead letters and receipts when their retention ends."""
