"""What runs in a Celery worker: `install`, the dispatcher, its requests, the ticks and the health file."""
