"""The MongoDB, in-memory and PostgreSQL stores."""
