"""Let a process that follows events see whether any wait for the relay."""

from django.db import migrations

from outbox_core.django.schema import ApplySql


class Migration(migrations.Migration):
    """Skips what a worker or `outbox schema` has applied."""

    dependencies = [("effect_outbox", "0003_results")]
    operations = [ApplySql(through="0006_waiting_events")]
