"""Read the values of a metric."""

from outbox_core.operations.metrics.prometheus import exported, families

WANTED = "outbox_wanted_processes"


def values(outbox, name=WANTED):
    return [
        sample.value for family in families(exported(outbox, 20)) for sample in family.samples if sample.name == name
    ]
