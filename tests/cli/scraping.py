"""A parser of the exporter's samples, and a stand-in for its reader."""

from datetime import UTC, datetime

from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from outbox_core.cli.monitoring import _registered
from outbox_core.operations.metrics.prometheus import Snapshots
from outbox_core.telemetry.metrics import Overview

Samples = dict[str, float]


def samples_of(text: str) -> Samples:
    found: Samples = {}
    for family in text_string_to_metric_families(text):
        assert family.documentation, family.name
        for sample in family.samples:
            labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            found[f"{sample.name}{{{labels}}}"] = sample.value
    return found


class Looking:
    """A reader whose looks take as long, and find or raise, what the test says."""

    def __init__(self) -> None:
        self.now = 0.0
        self.takes = 0.0
        self.finds: Overview | Exception = Overview(now=datetime.now(UTC))
        self.snapshots = Snapshots(self._read, clock=lambda: self.now)

    def _read(self) -> Overview:
        self.now += self.takes
        if isinstance(self.finds, Exception):
            raise self.finds
        return self.finds

    def shown(self) -> Samples:
        return samples_of(generate_latest(_registered(self.snapshots)).decode())
