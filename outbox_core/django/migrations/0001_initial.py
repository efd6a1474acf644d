"""Create the outbox's schema."""

from django.db import migrations

from outbox_core.django.schema import ApplySql


class Migration(migrations.Migration):
    """Skips what a worker or `outbox schema` has applied."""

    initial = True
    operations = [ApplySql(through="0003_calls")]
