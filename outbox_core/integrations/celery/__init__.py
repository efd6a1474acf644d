"""The Celery code that applications need. The ready-made worker app is in `tasks`."""
