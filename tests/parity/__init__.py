"""Compares a worker that has `install` with a plain Celery worker while their broker fails."""
