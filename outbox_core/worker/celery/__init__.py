"""What connects the outbox to Celery: `install`, the bootstep, the pool, requests and beat."""
