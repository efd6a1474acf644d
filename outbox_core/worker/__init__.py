"""The work that Celery messages start: ticks, and turns that drain and run in one step."""
