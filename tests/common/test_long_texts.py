"""A very long error or log line is shortened before it is searched, and no part of a secret remains."""

import pytest

from outbox_core.common import redaction
from outbox_core.common.redaction import may_have_secret, redact_text, redact_value

HIDDEN = ["ZZZ\nZZZ'ZZZ"]
SECRETS = [
    *HIDDEN,
    "ZZZZ ZZZZZ",
    "password=ZZZZ(ZZ)ZZ",
    "pwd=b'ZZZ ZZZ'",
    '"api_key": "Z\'Z ZZZ"',
    "'token': ['ZZZ', 'ZZZ']",
    'secret\\": \\"ZZ ZZ\\"',
    "Cookie: ZZ; ZZ",
    "Bearer " + "Z" * 20,
    "whsec_" + "Z" * 20,
    "https://ZZZZZZ@host",
    "amqp://ZZ:ZZ/ZZ@host",
    "password=' " + "Z " * 200 + "'",
]


@pytest.mark.parametrize("secret", SECRETS, ids=range(len(SECRETS)))
def test_no_cut_reveals_part_of_a_secret(monkeypatch, secret):
    for name, value in {"_LONGEST_TEXT": 200, "_KEPT_START": 60, "_KEPT_END": 60, "_known": redaction._Known()}.items():
        monkeypatch.setattr(redaction, name, value)
    redaction.register_secrets(["ZZZZ ZZZZZ"])
    assert may_have_secret(secret, HIDDEN)
    for offset in range(70):
        padding = " " * offset
        shown = redact_text(f"{padding}{secret}\n{'.' * 300}\n{secret}{padding}", HIDDEN)
        assert "shortened" in shown
        assert "Z" not in shown


def test_the_start_and_the_last_lines_of_a_long_text_are_kept():
    shown = redact_text("token=abc " + "x" * 1_000_000 + "\nKeyError: password=abc")
    assert shown.startswith("token=*** " + "x" * 2_000)
    assert shown.endswith("… (shortened from 1,000,033 characters)\nKeyError: password=***")
    assert len(shown) < 30_000


def test_a_long_argument_is_shown_whole():
    assert redact_value("x" * 60_000 + " token=abc") == "x" * 60_000 + " token=***"
