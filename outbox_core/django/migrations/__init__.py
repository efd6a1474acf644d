"""Django migrations. Add one for each new file in `postgres/migrations/`."""
