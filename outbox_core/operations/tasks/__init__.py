"""Operate by task: list, search, count, explain and change stored calls, in Celery's words."""
