"""Creates this peer's tables, and calls its task in Django's transactions."""

from __future__ import annotations

import django
from app import job
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.peers.inside import serve
from benchmarks.peers.sql_sender import BARE_INSERT, Sender


def call_many(numbers: range) -> None:
    for number in numbers:
        job.delay(number)


def insert(payload: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(BARE_INSERT, [payload])


django.setup()
call_command("migrate")
serve(Sender(transaction=transaction.atomic, call=job.delay, call_many=call_many, insert=insert).carry_out)
