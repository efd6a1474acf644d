"""The queries that count and delete a tenant's data."""
