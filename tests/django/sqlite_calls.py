"""A program that makes calls in the example project on SQLite."""

CALLS = """
import jobs
from django.db import connection, transaction
from orders.models import Order
from outbox_core import TransientError
try:
    with transaction.atomic():
        Order.objects.create(quantity=1)
        jobs.note.delay("kept")
        jobs.note.apply_async(["explicit"], session=connection)
        with transaction.atomic():
            jobs.note.delay("undone")
            transaction.set_rollback(True)
    jobs.note.delay("outside")
except TransientError:
    print("raised; orders:", Order.objects.count())
"""
