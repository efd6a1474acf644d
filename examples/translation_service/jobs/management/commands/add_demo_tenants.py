from config.celery import outbox
from django.conf import settings
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.core.management import BaseCommand
from jobs.models import Member, Tenant


class Command(BaseCommand):
    help = "Add two tenants, each with a user and a webhook. It is safe to repeat."

    def handle(self, **_options):
        for name in ("acme", "globex"):
            tenant, _ = Tenant.objects.get_or_create(id=name)
            user, _ = User.objects.get_or_create(username=name, defaults={"password": make_password("example")})
            Member.objects.get_or_create(user=user, tenant=tenant)
            endpoint = {"url": f"{settings.STAND_IN_URL}/hooks/{name}", "secret": name}
            outbox.subscribe(tenant.id, "job-done", "webhook", types=["job.done"], vars=endpoint)
            self.stdout.write(f"Log in as {name} with the password 'example'.")
