"""Secrets are taken out of texts that are stored, printed or logged."""

from __future__ import annotations

import json
import os
import re

import pytest
from pydantic import SecretStr

from outbox_core.common import redaction as secrecy
from outbox_core.common.redaction import redact, redact_text, register_secrets
from outbox_core.common.terminal import report_error
from outbox_core.engine.model.outcomes import bounded, bounded_error_class
from outbox_core.errors import OutboxError
from outbox_core.outbox import Outbox
from outbox_core.settings import Settings, load_settings, secrets_of

pytestmark = pytest.mark.promise("O07")


@pytest.fixture(autouse=True)
def knows_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secrecy, "_known", secrecy._Known())


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("mongodb://ada:hunter2@db:27017/?x=1 is away", "mongodb://***@db:27017/?x=1 is away"),
        ("mongodb+srv://ada:hunter2@db", "mongodb+srv://***@db"),
        ("redis://:hunter2@[::1]:6379/0", "redis://***@[::1]:6379/0"),
        ("redis://:a@b@c/0", "redis://***@c/0"),
        ("mongodb://ada:hunter2@a:1,b:2/ and redis://:x@c", "mongodb://***@a:1,b:2/ and redis://***@c"),
        ('{"url": "redis://:hunter2@c/0", "to": "a@b"}', '{"url": "redis://***@c/0", "to": "a@b"}'),
        ("signed with whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw.", "signed with ***."),
        ("https://shop.test/path?to=a@b", "https://shop.test/path?to=a@b"),
        ("no address: a@b, http://, ://", "no address: a@b, http://, ://"),
        ("", ""),
    ],
)
def test_what_looks_like_a_secret_is_concealed_and_the_rest_is_left(text: str, said: str) -> None:
    assert redact(text) == said
    assert bounded(text) == said


def test_known_secrets_are_redacted_anywhere_even_if_one_contains_another() -> None:
    register_secrets(["correct-horse", "correct-horse-battery", "a.b*c(d)e"])
    register_secrets(["correct-horse"])
    assert redact("<correct-horse-battery/correct-horse/a.b*c(d)e>") == "<***/***/***>"
    assert bounded_error_class("NoSuch correct-horse") == "NoSuch ***"


@pytest.mark.parametrize(
    "secret",
    [
        'pass"word-1',
        "pass\\word-1",
        'it\'s a "word"',
        "pässwörd-1",
        "key-🔑-\n-1",
        "\\\"é\\\\é\\-12'",
        "café-\udce9-12",
    ],
)
def test_a_secret_is_found_however_a_text_has_escaped_it(secret: str) -> None:
    register_secrets([secret])
    plain = f"no {secret}'\" so"
    texts = [plain, json.dumps(plain), json.dumps(plain, ensure_ascii=False), repr(plain), ascii(plain)]
    texts += [repr(plain.encode("utf-8", "backslashreplace")), json.dumps({"event": repr({"key": plain})})]
    texts += [json.dumps(json.dumps(plain)), repr(ValueError(repr(plain)))]
    for text in texts:
        said = redact(text)
        assert re.fullmatch(r"[^*]*no \*\*\*\\*'\\*\" so[^*]*", said), (text, said)


@pytest.mark.parametrize("password", ["p\\ss", "pässwort"])
def test_the_password_of_an_unknown_url_is_redacted_inside_json(password: str) -> None:
    url = f"redis://:{password}@there/0"
    for text in (url, json.dumps(url), json.dumps(repr(url)), repr(url)):
        assert redact(text) == text[: text.index("://")] + "://***@" + text[text.index("there") :]


def test_many_backslashes_take_no_time() -> None:
    register_secrets(["\\" * 40 + '"secret'])
    text = "\\" * 2_000
    assert redact(text) == text


def test_a_short_word_is_not_looked_for_by_itself() -> None:
    register_secrets(["", "outbox", "1234567"])
    assert redact("the outbox of 1234567") == "the outbox of 1234567"
    assert redact("redis://:outbox@outbox/0") == "redis://***@outbox/0"


def test_text_is_redacted_before_it_is_truncated() -> None:
    """Cut before, half of one would no longer be found."""
    text = "x" * 1_990 + " mongodb://ada:hunter2-hunter2@db/"
    assert "hunter" not in bounded(text)


@pytest.mark.parametrize(
    ("url", "passwords"),
    [
        ("mongodb://ada:p%40ss-word@a,b/?x=1", {"p%40ss-word", "p@ss-word"}),
        ("mongodb://ada:hunter2!@[::1/", {"hunter2!"}),
        ("mongodb://ada:hunter2!@a/?appName=x@y", {"hunter2!"}),
        ("mongodb://a/?appName=x@y", set()),
        ("mongodb://a:27017/", set()),
        ("mongodb://ada:raw/slash@a", {"raw/slash"}),
    ],
)
def test_a_urls_password_is_known_in_encoded_and_decoded_form(url: str, passwords: set[str]) -> None:
    found = {one for one in secrets_of(Settings.model_construct(mongo_url=SecretStr(url))) if one}
    assert found >= passwords
    assert bool(passwords) == any(one in url for one in found)


@pytest.mark.parametrize(
    ("options", "secrets"),
    [
        ("tls=true&tlsCertificateKeyFilePassword=of%2Fthe-key", {"of%2Fthe-key", "of/the-key"}),
        ("tls=true;tlsCertificateKeyFilePassword=of+the-key", {"of+the-key", "of the-key"}),
        ("authMechanismProperties=AWS_SESSION_TOKEN:of%2Faws,SERVICE_NAME:x", {"of%2Faws", "of/aws"}),
        ("authMechanismProperties=SERVICE_NAME%3Ax%2CAWS_SESSION_TOKEN%3Aof%2Faws%2CA%3Ab", {"of/aws"}),
    ],
)
def test_the_secrets_among_an_addresss_options_are_known(options: str, secrets: set[str]) -> None:
    settings = Settings.model_construct(mongo_url=SecretStr(f"mongodb://a/?{options}&appName=shop"))
    found = set(secrets_of(settings))
    assert found >= secrets
    assert not found & {"shop", "true", "x"}


def test_every_secret_setting_is_registered_for_redaction(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith(("OUTBOX_", "OTEL_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("OUTBOX_MONGO_URL", "mongodb://ada:of-mongo@db/")
    monkeypatch.setenv("OUTBOX_BROKER_URL", "sentinel://:of-broker-1@a;sentinel://:of-broker-2@b")
    monkeypatch.setenv("OUTBOX_POSTGRES_URL", "postgresql://ada:of-postgres@db/")
    monkeypatch.setenv("OUTBOX_GITHUB_SECRET", "of-github")
    monkeypatch.setenv("OUTBOX_WEBHOOK_PROXY", "http://ada:of-proxy@proxy:3128")
    key = "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
    monkeypatch.setenv("OUTBOX_WEBHOOK_SECRETS", json.dumps({"shop": [f"whsec_{key}"]}))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20of-traces-1,x-api-key=of-traces-2")
    settings = load_settings()
    kept = set(secrets_of(settings))
    assert kept >= {
        "of-mongo",
        "of-postgres",
        "of-broker-1",
        "of-broker-2",
        "of-github",
        "of-proxy",
        key,
        "of-traces-1",
        "of-traces-2",
    }
    Outbox.from_settings(settings)
    text = f"of-mongo of-broker-1 of-github {key} of-traces-2"
    assert redact(text) == "*** *** *** *** ***"
    secret_fields = [name for name, one in Settings.model_fields.items() if "SecretStr" in str(one.annotation)]
    assert secret_fields == [
        "mongo_url",
        "broker_url",
        "postgres_url",
        "github_secret",
        "webhook_secrets",
        "webhook_proxy",
    ], "see secrets_of"


def test_a_command_prints_an_error_without_secrets(capsys: pytest.CaptureFixture[str]) -> None:
    report_error(OutboxError("no answer from\nredis://:hunter2@there/0"))
    assert capsys.readouterr().err == "outbox: no answer from redis://***@there/0\n"


def test_the_start_of_a_secret_with_many_lines_is_searched_quickly():
    secret = "".join(f"line {number}\n" for number in range(60))
    text = repr(secret[:-10])
    assert redact_text(f"{text} {secret!r}", [secret]) == f"{text} '***'"
