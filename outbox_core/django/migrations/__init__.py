"""Django migrations. Add one for each new file in `stores/postgres/migrations/`."""
