"""The `webhook` bot, which posts events with a Standard Webhooks signature.

Load it with OUTBOX_BOTS=outbox_core.webhook. Its vars are `url` and `secret`, the name of an entry in
OUTBOX_WEBHOOK_SECRETS. The body is the event in `args_var` format, plus `timestamp`. `webhook-id` is the effect id with
`.` replaced by `~`. It is the same on every attempt, so receivers can deduplicate.

A 2xx response completes the effect. 429 or 503 with Retry-After reschedules it without counting an attempt. Otherwise
408, 425, 429, 5xx and no response are failed attempts. Other responses, including redirects and 410, dead-letter it.
Non-public addresses must be listed in OUTBOX_WEBHOOK_ALLOW_PRIVATE. Proxies are not used.
"""

from __future__ import annotations

import inspect
import json
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.errors import DefinitiveError
from outbox_core.events.bots import event_argument
from outbox_core.handlers import bot
from outbox_core.settings import load_settings
from outbox_core.webhook.sending import NotDeliveredError, Target, raise_for_status, send, signed_headers

if TYPE_CHECKING:
    from outbox_core.events.bots import Run
    from outbox_core.events.model import Event

__all__ = ["STANDARD_BACKOFF", "NotDeliveredError", "webhook"]

STANDARD_BACKOFF = ("5s", "5m", "30m", "2h", "5h", "10h", "14h", "20h", "24h")
"""The retry schedule that Standard Webhooks gives as an example: ten attempts over three days."""

CONNECT_TIME = timedelta(seconds=5)
TOTAL_TIME = timedelta(seconds=20)
"""Time limit from the first connection to the end of the response. DNS lookups use the system's timeout."""


@bot("webhook", time_limit=timedelta(seconds=40))
def webhook(run: Run, url: object = None, secret: object = None, **more: object) -> dict[str, Any]:
    """Post the event and return the 2xx status.

    Raises RetryLater, NotDeliveredError (a failed attempt) or DefinitiveError; see the module docstring.
    """
    settings = load_settings()
    if more or not isinstance(url, str) or not isinstance(secret, str):
        raise DefinitiveError("webhook takes the vars url and secret, both strings, and nothing else")
    secrets = settings.webhook_secrets.get(secret)
    if secrets is None:
        # Do not echo the var: it may have been set to the secret itself by mistake.
        names = ", ".join(sorted(settings.webhook_secrets)) or "none"
        raise DefinitiveError(f"the var secret must name an entry in OUTBOX_WEBHOOK_SECRETS; available: {names}")
    target = Target.of(url, settings.webhook_allow_private)
    body = json.dumps(_payload(run.event), ensure_ascii=False, separators=(",", ":"))
    now = datetime.now(UTC)
    headers = {
        "content-type": "application/json",
        "user-agent": "effect-outbox",
        **signed_headers(run.effect_id, now, body, secrets),
    }
    response = send(
        target, headers, body.encode(), connect_s=CONNECT_TIME.total_seconds(), total_s=TOTAL_TIME.total_seconds()
    )
    raise_for_status(response, now)
    return {"status": response.status}


def _declared_signature(run: Run, url: str, secret: str) -> None: ...


# Reject invalid vars when subscribing. If that check is bypassed, the bot dead-letters the effect without retrying.
webhook.__dict__["__signature__"] = inspect.signature(_declared_signature)


def _payload(event: Event) -> dict[str, Any]:
    at = (event.occurred_at or event.recorded_at).astimezone(UTC)
    return event_argument(event) | {"timestamp": at.isoformat(timespec="milliseconds").replace("+00:00", "Z")}
