"""From a claimed call to its outcome, through Celery's tracer."""
