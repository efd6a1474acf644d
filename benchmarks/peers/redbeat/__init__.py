"""RedBeat, which keeps Celery's schedule in Redis."""
