"""`async with OutboxTest` in Django's async tests. Its test runner runs these in a process of their own."""

import asyncio
from contextlib import asynccontextmanager

from asgiref.sync import sync_to_async
from config.celery import app
from django.db import transaction
from django.test import TestCase
from orders.models import Order

from outbox_core import DurableTask
from outbox_core.testing import OutboxTest


@app.task(bind=True, base=DurableTask)
async def count(self):
    in_step = await self.step.run("count", Order.objects.count)
    return [in_step, await Order.objects.acount(), id(asyncio.get_running_loop())]


@app.task(bind=True, base=DurableTask)
def report(self):
    self.step.reply(self.step.receive("next", ["count"]), Order.objects.count())


@transaction.atomic
def place():
    Order.objects.create(email="customer@example.com", quantity=1)
    return count.delay()


class AsyncKitTests(TestCase):
    async def test_a_task_sees_the_rows_of_the_tests_transaction(self):
        async with OutboxTest(app=app) as test:
            result = await sync_to_async(place)()
            await test.run_to_the_end()
            assert result.get() == [1, 1, id(asyncio.get_running_loop())]

    async def test_a_synchronous_view_can_ask(self):
        async with OutboxTest(app=app):
            await Order.objects.acreate(email="customer@example.com", quantity=1)
            call = await report.adelay()
            assert await sync_to_async(app.outbox.ask)(call.id, "count") == 1

    async def test_an_async_view_can_ask(self):
        async with OutboxTest(app=app):
            await Order.objects.acreate(email="customer@example.com", quantity=1)
            call = await report.adelay()
            assert await app.outbox.aask(call.id, "count") == 1

    async def test_a_lifespan_can_use_a_thread(self):
        seen = []

        @asynccontextmanager
        async def lifespan():
            yield await sync_to_async(seen.append)("entered")
            await sync_to_async(seen.append)("left")

        async with OutboxTest(app=app, lifespan=lifespan) as test:
            await count.adelay()
            await test.drain_and_run_all()
            test.assert_delivered(count)
        assert seen == ["entered", "left"]
