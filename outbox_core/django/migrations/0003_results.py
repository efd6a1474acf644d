"""Let the application's role read the results of calls that wait for the relay."""

from django.db import migrations

from outbox_core.django.schema import ApplySql


class Migration(migrations.Migration):
    """Skips what a worker or `outbox schema` has applied."""

    dependencies = [("effect_outbox", "0002_call_keys")]
    operations = [ApplySql(through="0005_django_results")]
