"""Index the calls that wait for the relay."""

from django.db import migrations

from outbox_core.django.schema import ApplySql


class Migration(migrations.Migration):
    """Skips what a worker or `outbox schema` has applied."""

    dependencies = [("effect_outbox", "0001_initial")]
    operations = [ApplySql(through="0004_call_keys")]
