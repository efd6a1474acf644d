"""The engine: it stores, claims, leases, runs and settles work, and imports no feature and no Celery."""
