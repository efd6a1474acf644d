"""Objects that release 0.7.0 has pickled, without the fields that are newer."""

import pickle
from datetime import UTC, datetime

import pytest

from outbox_core import Pause
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.telemetry.metrics import ActiveAlarm

AT = datetime(2027, 1, 1, tzinfo=UTC)
FIELDS_OF_0_7 = {
    Pause: {"scope": Scope(PauseKind.TENANT, "acme", ""), "at": AT, "by": "ada", "why": "test", "until": AT},
    ActiveAlarm: {"alarm": "dead_event", "subject": "acme", "text": "it broke", "since": AT},
}


@pytest.mark.parametrize(("cls", "values"), FIELDS_OF_0_7.items())
def test_newer_fields_get_their_defaults(monkeypatch, cls, values):
    monkeypatch.setattr(cls, "__getstate__", lambda _: list(values.values()))
    assert pickle.loads(pickle.dumps(cls(**values))) == cls(**values)  # noqa: S301
