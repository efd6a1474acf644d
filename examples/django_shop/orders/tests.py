"""`python manage.py test` needs PostgreSQL and the extra `testing`, but no MongoDB, broker or worker."""

from config.celery import app
from django.core import mail
from django.test import TestCase

from orders.models import Order
from outbox_core.testing import OutboxTest


class OrderTests(TestCase):
    def setUp(self):
        self.kit = self.enterContext(OutboxTest(app=app))

    def test_an_order_is_shipped_and_confirmed(self):
        self.client.post("/orders/2", {"email": "buyer@example.com"})
        self.kit.drain_and_run_all()
        self.assertEqual(Order.objects.get().status, "shipped")
        self.assertEqual([message.to for message in mail.outbox], [["buyer@example.com"]])

    def test_a_refused_order_runs_nothing(self):
        response = self.client.post("/orders/99", {"email": "buyer@example.com"})
        self.assertEqual(response.status_code, 400)
        self.assertEqual(self.kit.drain_and_run_all(), [])
