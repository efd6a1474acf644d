"""Objects that earlier releases have stored: in modules that have moved, or without the fields that are newer."""

import base64
import importlib
import json
import pickle
import sys
from datetime import UTC, datetime

import pytest
from celery import Celery

from outbox_core import Card, Limit, Pause, Resumed, Signal, Start
from outbox_core.common.pickles import MOVED, STORED_AS, former_modules
from outbox_core.engine.model.call_messages import ENCODED
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import InboxFullError
from outbox_core.settings import Settings
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.signals.delivering import CancelledRecipientError
from outbox_core.tasks.sql.fingerprints import Fingerprint
from outbox_core.tasks.values.encoding import from_plain, to_plain
from outbox_core.tasks.values.errors import decode_error, encode_error
from outbox_core.telemetry.metrics import ActiveAlarm
from tests.harness.apps import installed

AT = datetime(2027, 1, 1, tzinfo=UTC)
FIELDS_OF_0_7 = {
    Pause: {"scope": Scope(PauseKind.TENANT, "acme", ""), "at": AT, "by": "ada", "why": "test", "until": AT},
    ActiveAlarm: {"alarm": "dead_event", "subject": "acme", "text": "it broke", "since": AT},
}


@pytest.mark.parametrize(("cls", "values"), FIELDS_OF_0_7.items())
def test_newer_fields_get_their_defaults(monkeypatch, cls, values):
    monkeypatch.setattr(cls, "__getstate__", lambda _: list(values.values()))
    assert pickle.loads(pickle.dumps(cls(**values))) == cls(**values)  # noqa: S301


@pytest.fixture(autouse=True)
def _forgetting_former_modules():
    yield
    for name, module in list(sys.modules.items()):
        if name.startswith("outbox_core.") and not hasattr(module, "__file__"):
            del sys.modules[name]


@pytest.mark.parametrize("former", MOVED)
def test_a_former_module_has_the_current_modules_names_and_is_imported_only_for_pickles(former):
    if former in STORED_AS:  # Celery itself decodes the message of an ordinary task.
        assert importlib.import_module(f"outbox_core.{former}")
    elif not any(one.startswith(f"{former}.") for one in STORED_AS):
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module(f"outbox_core.{former}")
    with former_modules():
        module = importlib.import_module(f"outbox_core.{former}")
    for path in MOVED[former].split():
        current = vars(importlib.import_module(f"outbox_core.{path}"))
        own = [name for name, value in current.items() if getattr(value, "__module__", "").startswith("outbox_core")]
        assert own
        assert all(getattr(module, name) is current[name] for name in own if not name.startswith("_"))


def pickled_by_0_6(value):
    return pickle.dumps(value, protocol=0).replace(Limit.__module__.encode(), b"outbox_core.effects.quotas")


def test_a_stored_argument_names_a_former_module():
    app = Celery(set_as_current=False, changes={"accept_content": ["pickle"]})
    body = base64.b64encode(pickled_by_0_6(([Limit], {}, {}))).decode()
    message = json.dumps({ENCODED: ["application/x-python-serialize", "binary", body]})
    assert decode_message(message, app, "pickle")["args"] == [Limit]


@pytest.mark.parametrize("backend", ["outbox", "cache+memory://"])
def test_a_stored_result_names_a_former_module(backend):
    app = Celery(backend=backend, set_as_current=False)
    app.conf.update(result_serializer="pickle", accept_content=["pickle"])
    with installed(app, Settings()):
        assert app.backend.decode_result(pickled_by_0_6({"status": "SUCCESS", "result": Limit}))["result"] is Limit


STORED_BY_0_9 = [
    (Card(tenant_id="acme", card_id="c1"), "boards.model:Card", "ffaefd25f29eb5df8042fc8e36bc5254"),
    (Resumed(changed=True), "admin.pausing:Resumed", "14c3d6594c653022259b9a81d54fb60d"),
    (Start.LATEST, "lifecycle.consumers:Start", "d03b745e58cceb769beb76dab90d9fbc"),
]


@pytest.mark.parametrize(("value", "name", "digest"), STORED_BY_0_9)
def test_a_moved_class_keeps_its_name_in_steps_and_receipts(value, name, digest):
    plain, types = to_plain(value)
    assert types[f"outbox_core.{name}"] == [""]
    assert from_plain(plain, types) == value
    assert Fingerprint(value).digest == digest


def test_a_stored_signal_is_restored():
    signal = Signal("approval", True, "s1", None)
    assert from_plain(to_plain(signal)[0], {"outbox_core.tasks.steps.received:Signal": [""]}) == signal


def test_a_moved_error_keeps_its_name_in_steps():
    app = Celery(set_as_current=False)
    text = encode_error(app, "json", CancelledRecipientError("it has ended"))
    assert "outbox_core.tasks.steps.delivering.CancelledRecipientError" in text
    assert type(decode_error(app, "json", text)) is CancelledRecipientError


def test_a_failed_tasks_error_names_a_former_module():
    app = Celery(backend="outbox", set_as_current=False)
    stored = {"exc_type": "InboxFullError", "exc_module": "outbox_core.tasks.steps.delivering", "exc_message": ["full"]}
    with installed(app, Settings()):
        assert type(app.backend.exception_to_python(stored)) is InboxFullError
