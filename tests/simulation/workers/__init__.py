"""Several workers' real dispatchers on one in-memory database, with a virtual clock and seeded faults."""
