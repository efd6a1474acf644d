"""Run each way in Django's TestCase, whose rows only the test's own connection can read."""

import asyncio

import ways
from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.test import TestCase
from django.test.utils import setup_test_environment
from django_tenants.utils import schema_context

from outbox_core.engine.run.event_loop import run_coroutine
from outbox_core.testing import OutboxTest
from tests.django.table import WAYS

setup_test_environment()


@ways.app.task
def book_in_each_schema():
    for schema in ("acme", "beta"):
        with schema_context(schema), transaction.atomic():
            ways.app.outbox.run_once("book", lambda: ways.Booking.objects.create(text="once").pk)


class Ways(TestCase):
    def test_each_schema_has_its_own_receipt(self):
        with OutboxTest(app=ways.app) as kit:
            book_in_each_schema.delay()
            kit.drain_and_run_all()
        for schema in ("acme", "beta"):
            with schema_context(schema):
                assert ways.Booking.objects.filter(text="once").count() == 1

    def test_each_way(self):
        with OutboxTest(app=ways.app) as kit, schema_context("acme"):
            ways.Booking.objects.create(text="of the test")
            for way in WAYS:
                ways.call(way, "succeeds", "acme")
            kit.run_for("5s")
            assert not kit.dead_letters

    def test_each_branch_keeps_its_schema_even_after_the_run(self):
        async def schemas():
            await asyncio.sleep(0.05)
            read = [sync_to_async(lambda: connection.schema_name)(), asyncio.to_thread(lambda: connection.schema_name)]
            return {connection.schema_name, *await asyncio.gather(*read)}

        async def branch(schema):
            with schema_context(schema):
                return await schemas()

        async def body():
            return await asyncio.gather(branch("beta"), branch("public"), schemas()), asyncio.create_task(schemas())

        with schema_context("acme"):
            found, later = run_coroutine(body())
        with schema_context("beta"):
            found.append(run_coroutine(asyncio.wait_for(later, 30)))
        assert found == [{"beta"}, {"public"}, {"acme"}, {"acme"}]
