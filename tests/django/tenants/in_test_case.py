"""Run each way in Django's TestCase, whose rows only the test's own connection can read."""

import ways
from django.test import TestCase
from django.test.utils import setup_test_environment
from django_tenants.utils import schema_context

from outbox_core.testing import OutboxTest
from tests.django.table import WAYS

setup_test_environment()


class Ways(TestCase):
    def test_each_way(self):
        with OutboxTest(app=ways.app) as kit, schema_context("acme"):
            ways.Booking.objects.create(text="of the test")
            for way in WAYS:
                ways.call(way, "succeeds", "acme")
            kit.run_for("5s")
            assert not kit.dead_letters
