"""`python manage.py test` needs PostgreSQL and the extra `testing`, but no MongoDB, broker, worker or API."""

import logging
from unittest import mock
from uuid import uuid4

import httpx
from config.celery import app, outbox
from django.contrib.auth.models import User
from django.test import Client, TestCase

from jobs.models import Job, Member, Status, Tenant
from outbox_core.testing import OutboxTest


def response(status, **options):
    return httpx.Response(status, request=httpx.Request("POST", "/translate"), **options)


TRANSLATED = response(200, json={"translation": "<b>Hallo</b>"})


def user_of(name):
    user = User.objects.create(username=name)
    Member.objects.create(user=user, tenant=Tenant.objects.create(id=name))
    return user


class ServiceTestCase(TestCase):
    def setUp(self):
        logging.disable(logging.ERROR)  # Some tasks fail on purpose, and no webhook is subscribed.
        self.addCleanup(logging.disable, logging.NOTSET)
        self.api = self.enterContext(mock.patch("httpx.post", return_value=TRANSLATED))

    def submit_job(self, tenant):
        self.client.force_login(user_of(tenant))
        self.form = {"token": uuid4(), "text": "<b>Hello</b>\n\nGood morning"}
        self.url = self.client.post("/", self.form).url

    def assert_shows(self, text, *, billed):
        self.assertContains(self.client.get(self.url), text)
        self.assertContains(self.client.get("/"), f"Billed so far: {billed} cents")


class FaultTests(ServiceTestCase):
    """Each scenario is repeated with one fault at a time. A new tenant gives each repetition its own data."""

    def test_an_approved_job_is_translated_and_billed_once(self):
        for number, kit in enumerate(OutboxTest.with_faults(app=app)):
            with kit:
                tenant = f"tenant-{number}"
                self.api.reset_mock()
                self.submit_job(tenant)
                self.client.post(f"{self.url}approve/")
                kit.run_to_the_end()
                self.assert_shows("Done", billed=15)
                self.assertEqual(self.api.call_count, 2)
                self.assertEqual(len(kit.events("job.done", tenant=tenant)), 1)

    def test_an_undecided_job_expires(self):
        for number, kit in enumerate(OutboxTest.with_faults(app=app)):
            with kit:
                self.submit_job(f"tenant-{number}")
                kit.run_for("4d")
                self.assert_shows("Not approved in time", billed=0)
                kit.assert_delivered("jobs.tasks.process_job")


class JobTests(ServiceTestCase):
    def setUp(self):
        super().setUp()
        self.kit = self.enterContext(OutboxTest(app=app))
        self.submit_job("acme")

    def test_an_approved_job_is_billed_and_announced(self):
        self.kit.run_for("2d")
        self.assert_shows("Waiting for approval", billed=0)
        self.client.post(f"{self.url}approve/")
        self.kit.run_to_the_end()
        self.assert_shows("Done", billed=15)
        self.assertEqual([event.data for event in self.kit.events("job.done", tenant="acme")], [{"price_cents": 15}])

    def test_repeated_requests_change_nothing(self):
        self.assertEqual(self.client.post("/", self.form).url, self.url)
        for action in ("approve", "approve", "reject"):
            self.client.post(f"{self.url}{action}/")
        self.kit.run_to_the_end()
        self.client.post(f"{self.url}approve/")
        self.kit.assert_quiet()
        self.assert_shows("Done", billed=15)
        self.assertEqual(self.api.call_count, 2)

    def test_an_edited_form_is_a_new_job(self):
        self.assertNotEqual(self.client.post("/", {**self.form, "text": "Goodbye"}).url, self.url)

    def test_a_rejected_job_is_not_translated(self):
        self.client.post(f"{self.url}reject/")
        self.kit.run_to_the_end()
        self.assert_shows("Rejected", billed=0)
        self.api.assert_not_called()

    def test_an_expired_job_cannot_be_approved(self):
        self.kit.run_for("4d")
        self.client.post(f"{self.url}approve/")
        self.kit.assert_quiet()
        self.assert_shows("Not approved in time", billed=0)

    def test_an_approval_counts_if_its_signal_arrives_after_the_timeout(self):
        Job.objects.update(status=Status.TRANSLATING)
        self.kit.run_for("4d")
        outbox.signal(Job.objects.get().task_id, "decision", True, tenant="acme")
        self.kit.run_to_the_end()
        self.assert_shows("Done", billed=15)

    def test_a_finished_job_does_not_expire_if_its_task_is_called_again(self):
        self.client.post(f"{self.url}approve/")
        self.kit.run_to_the_end()
        outbox.find_tasks(name="jobs.tasks.process_job").change("again", by="ann", why="a mistake")
        self.kit.run_for("4d")
        self.assert_shows("Done", billed=15)

    def test_a_finished_job_is_not_billed_if_its_task_is_called_again(self):
        self.client.post(f"{self.url}approve/")
        self.kit.run_to_the_end()
        outbox.find_tasks(name="jobs.tasks.process_job").change("again", by="ann", why="a mistake")
        self.kit.run_for("1h")
        outbox.find_tasks(step="decision").signal("decision", True, by="ann", why="approved by mail")
        self.kit.run_to_the_end()
        self.assert_shows("Done", billed=15)

    def test_progress_is_shown_while_the_api_asks_to_wait(self):
        self.api.side_effect = [TRANSLATED, response(429, headers={"Retry-After": "600"}), TRANSLATED]
        self.client.post(f"{self.url}approve/")
        self.kit.run_for("9m")
        self.assert_shows("1 of 2", billed=0)
        self.kit.run_for("2m")
        self.assert_shows("2 of 2", billed=15)

    def test_a_failure_is_shown(self):
        self.api.return_value = response(500)
        self.client.post(f"{self.url}approve/")
        self.kit.run_to_the_end()
        self.assert_shows("Failed", billed=0)
        self.kit.assert_dead("jobs.tasks.process_job", says="500")

    def test_text_is_escaped(self):
        self.client.post(f"{self.url}approve/")
        self.kit.run_to_the_end()
        self.assertContains(self.client.get(self.url), "&lt;b&gt;", count=3)

    def test_another_tenant_cannot_see_or_decide(self):
        self.client.force_login(user_of("globex"))
        self.assertNotContains(self.client.get("/"), self.url)
        self.assertEqual(self.client.get(self.url).status_code, 404)
        self.assertEqual(self.client.post(f"{self.url}approve/").status_code, 404)
        self.assertNotEqual(self.client.post("/", self.form).url, self.url)

    def test_an_approval_needs_a_login_and_a_post_with_a_csrf_token(self):
        client = Client(enforce_csrf_checks=True)
        self.assertRedirects(client.get(self.url), f"/login/?next={self.url}")
        client.force_login(User.objects.get())
        self.assertEqual(client.get(f"{self.url}approve/").status_code, 405)
        self.assertEqual(client.post(f"{self.url}approve/").status_code, 403)
