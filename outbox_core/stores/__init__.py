"""The MongoDB store, its in-memory stand-in for a server, and the PostgreSQL store."""
