"""django-celery-outbox: a table in Django's database, and a process that publishes its rows to Celery's broker.

Only the cases `sql-*` run it. With sentry-sdk 3, its calls raise TypeError, so version 2 is pinned.
"""

from __future__ import annotations

from pathlib import Path

HOME = Path(__file__).parent
NAME = "django-celery-outbox"
VARIANTS = {NAME: (), f"{NAME}-tuned": ("--idle-time=0.1", "--batch-size=1000")}
"""Options of its relay. The tuned ones are the limits of the ranges in its tuning guide."""
