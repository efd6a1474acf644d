"""The outbox's own tasks."""

from datetime import timedelta
from itertools import pairwise

import pytest
from kombu.exceptions import OperationalError

from outbox_core.running import builtins

pytestmark = pytest.mark.promise("C03")


def test_a_refused_call_is_published_within_ten_seconds_of_the_brokers_recovery(timed, kit, monkeypatch):
    tried_at = []

    def refuse(*_args, **_options):
        tried_at.append(kit.now)
        raise OperationalError("OOM")

    monkeypatch.setattr(builtins, "publisher", lambda _app: refuse)
    (timed.value.si(1) | timed.plain.si(2)).delay()
    kit.run_for("10m")
    times = [*tried_at, kit.now]
    assert max(later - earlier for earlier, later in pairwise(times)) <= timedelta(seconds=10)
