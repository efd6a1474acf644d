"""A line shows only the start of large arguments, and hides there what redacting all of them would hide."""

import json
from base64 import b64encode
from datetime import UTC, datetime

import pytest

from outbox_core.common import redaction
from outbox_core.engine.model.call_messages import ENCODED
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.operations.tasks.model import arguments_text, stored_task
from outbox_core.tasks import display
from outbox_core.tasks.display import hidden_in_message, hidden_in_step, one_line

pytestmark = pytest.mark.promise("O07")

ROWS = [{"id": number, "name": f"customer {number}"} for number in range(100)]
LONG = "hunter2 " * 200
REGISTERED = {"type": "hunter2", "rows": ROWS[:50]}


@pytest.fixture(autouse=True)
def registered(monkeypatch):
    monkeypatch.setattr(redaction, "_known", redaction._Known())


def call(*args, **kwargs):
    return StoredEffect({"_id": "default|#task|one", "message": json.dumps({"args": args, "kwargs": kwargs})})


def line_of(effect):
    return stored_task(effect, datetime.now(UTC)).arguments


@pytest.mark.parametrize(
    "secret",
    [
        {"password": LONG},
        {"tokens": [LONG, ROWS]},
        {"url": f"https://shop.test/{LONG}"},
        ["Cookie", LONG],
        f"password='{LONG}' and more",
        f"secret=[{LONG}]",
        f"secret=[{LONG} Cookie: [a'b]",
        f"Authorization: {LONG}",
        f"Bearer {'hunter2' * 200}",
        f"redis://hunter2:{'hunter2' * 200}@cache",
        "redis://hunter2:hunter2@cache",
        "whsec_hunter2hunter2",
    ],
    ids=lambda secret: str(secret)[:12],
)
def test_a_secret_at_either_cut_is_hidden(secret):
    for padding in ("", "x" * 185, "x" * 985, " " * 970, " " * 985, " " * 995):
        first = [f"{padding} {secret}"] if isinstance(secret, str) else [padding, secret]
        effect = call(*first, ROWS, last=1)
        assert line_of(effect) == one_line(arguments_text(effect))
        assert "hun" not in line_of(effect)


@pytest.mark.parametrize(
    ("secret", "argument"), [(LONG, LONG), (json.dumps(REGISTERED), REGISTERED)], ids=["text", "json"]
)
def test_a_registered_secret_that_is_longer_than_the_redacted_start_is_hidden(secret, argument):
    redaction.register_secrets([secret])
    effect = call(argument, ROWS)
    assert line_of(effect) == one_line(arguments_text(effect))
    assert "hun" not in line_of(effect)


def test_an_error_hides_the_value_of_an_argument_that_is_not_shown():
    failed = {**call(ROWS, {"password": "hunter2"}).document, "state": "failed", "last_error": "hunter2 is wrong"}
    assert stored_task(StoredEffect(failed), datetime.now(UTC)).error == "*** is wrong"


@pytest.mark.parametrize("argument", [ROWS * 20, "a token and a key " * 2_000], ids=["rows", "text"])
def test_only_the_start_of_large_arguments_is_redacted(monkeypatch, argument):
    texts = []
    monkeypatch.setattr(redaction, "_redact_all", lambda text: texts.append(text) or text)
    assert line_of(call(argument)) == json.dumps(argument)[:199] + "…"
    assert len("".join(texts)) <= 2_000


@pytest.mark.parametrize(
    "name",
    ['"API-Key"', '"pwd"', r'"\u0070assword"', r'"\u017fecret"', '"\u017fecret"', r'"to\u212aen"', r'"cook\u0131e"'],
)
def test_a_secret_is_found_however_its_name_is_encoded(name):
    args = f'[{{{name}: "hunter2"}}]'
    body = b64encode(f"[{args}, {{}}, {{}}]".encode()).decode()
    for stored in (f'{{"args": {args}}}', json.dumps({ENCODED: ["application/x-own", "utf-8", body]})):
        assert hidden_in_message(stored) == hidden_in_step("fetch", stored) == ["hunter2"]
    assert hidden_in_step(json.loads(name), '{"args": ["hunter2"]}') == ["hunter2"]


def test_values_without_a_sensitive_name_are_not_decoded_to_find_secrets(monkeypatch):
    monkeypatch.delattr(display, "read_message")
    stored = json.dumps({"args": ["Zoë", ROWS]})
    assert hidden_in_message(stored) == hidden_in_step("fetch", stored) == []
