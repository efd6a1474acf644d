"""Add the receipts of `run_once`."""

from django.db import migrations

from outbox_core.django.schema import ApplySql


class Migration(migrations.Migration):
    """Skips what a worker or `outbox schema` has applied."""

    dependencies = [("effect_outbox", "0004_waiting_events")]
    operations = [ApplySql(through="0007_receipts")]
