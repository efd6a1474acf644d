"""Standard Webhooks signature headers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from standardwebhooks import Webhook

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from pydantic import SecretStr


def webhook_id(effect_id: str) -> str:
    """Return the effect id with `.` replaced by `~`.

    `.` separates the signed fields but may occur in caller-chosen ids. Ids never contain `~`, so the result is unique.
    `|` is valid in a header and is kept.
    """
    return effect_id.replace(".", "~")


def signed_headers(effect_id: str, at: datetime, body: str, secrets: Iterable[SecretStr]) -> dict[str, str]:
    """Return webhook-id, webhook-timestamp and webhook-signature: one signature for each secret, joined by spaces.

    `at` is aware UTC. During rotation both secrets sign, and the receiver accepts either signature.
    """
    message_id = webhook_id(effect_id)
    signatures = [Webhook(secret.get_secret_value()).sign(message_id, at, body) for secret in secrets]
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(int(at.timestamp())),
        "webhook-signature": " ".join(signatures),
    }
