"""The `webhook` bot, which posts events with a Standard Webhooks signature.

Load it with OUTBOX_BOTS=outbox_core.webhook. Its vars are `url` and `secret`, the name of an entry in
OUTBOX_WEBHOOK_SECRETS. The optional `headers` maps the names of headers to such entries. `webhook_sender` makes a
bot with the same vars, which gets its signing secrets from a function instead.

The body is the event in `args_var` format, plus `timestamp`. `webhook-id` is the effect id with `.` replaced by `~`.
It is the same on every attempt, so receivers can deduplicate. A backfill keeps it until a delivery has succeeded.

docs/reference/webhooks.md says what each response leads to, and how addresses are checked.
"""

from __future__ import annotations

import inspect
import json
import re
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.errors import ConfigurationError, DefinitiveError, InvalidInputError
from outbox_core.events.model import event_argument
from outbox_core.events.subscription_checks import SECRET_PREFIX
from outbox_core.subscriptions.bots import bot
from outbox_core.webhook.configuration import current_settings
from outbox_core.webhook.connections import Proxy
from outbox_core.webhook.secrets import Lookup, look_up, require_lookup, takes_lifespan, with_lifespan
from outbox_core.webhook.sending import (
    NotDeliveredError,
    Target,
    raise_for_status,
    requested_pause,
    send,
    signed_headers,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from pydantic import SecretStr

    from outbox_core.events.model import Event
    from outbox_core.subscriptions.bots import Run

__all__ = ["STANDARD_BACKOFF", "NotDeliveredError", "webhook", "webhook_sender"]

STANDARD_BACKOFF = ("5s", "5m", "30m", "2h", "5h", "10h", "14h", "20h", "24h")
"""The retry schedule that Standard Webhooks gives as an example: ten attempts over three days."""

CONNECT_TIME = timedelta(seconds=5)
TOTAL_TIME = timedelta(seconds=20)
"""Time limit from the first connection to the end of the response. DNS lookups use the system's timeout."""

_HEADER_NAME = re.compile(r"[A-Za-z0-9_-]{1,100}")
_OWN_HEADERS = re.compile(r"webhook-.*|content-.*|host|connection|transfer-encoding|upgrade|expect", re.IGNORECASE)


@bot("webhook", time_limit=timedelta(seconds=40))
def webhook(
    run: Run, url: object = None, secret: object = None, headers: object = None, **more: object
) -> dict[str, Any]:
    """Post the event and return the 2xx status.

    Raises RetryLater, NotDeliveredError (a failed attempt) or DefinitiveError.
    """
    return _deliver(run, {"url": url, "secret": secret, "headers": headers, **more})


def webhook_sender(*, secrets: Lookup, name: str | None = None, **options: Any) -> Callable[..., dict[str, Any]]:  # noqa: ANN401 - the keywords of `bot`
    """Define a sender that signs each attempt with what `secrets(tenant, secret_name)` returns then.

    ```python
    webhook_sender(name="customers", secrets=find_secrets, backoff=STANDARD_BACKOFF)
    ```

    Subscriptions select the sender by its `name`, and their var `secret` is the `secret_name`. The function returns one
    secret or up to five. It may be `async def`, and can then take the app's `lifespan` as a parameter of that name. If
    it raises, the attempt fails. Raises ConfigurationError if the function or an option is unsuitable.

    The `options`, such as `backoff`, `queue` and `ordering_key`, are those of `bot`. Without a name, the sender is only
    returned, for `bot` to register.
    """
    require_lookup(secrets)
    if options and name is None:
        raise ConfigurationError(f"webhook_sender: pass name= too, or give {', '.join(options)} to bot()")
    needs_lifespan = takes_lifespan(secrets)

    def sender(
        run: Run, url: object = None, secret: object = None, headers: object = None, **more: object
    ) -> dict[str, Any]:
        lookup = with_lifespan(secrets, run.app_lifespan) if needs_lifespan else secrets
        return _deliver(run, {"url": url, "secret": secret, "headers": headers, **more}, lookup)

    _declare(sender)
    return sender if name is None else bot(name, **options)(sender)


def _deliver(run: Run, given: Mapping[str, Any], lookup: Lookup | None = None) -> dict[str, Any]:
    settings = current_settings()
    target = _target(given, settings.webhook_allow_private)
    url = given["url"]
    if lookup is None:
        secrets = _entry(settings.webhook_secrets, given["secret"], "the var secret", signs=True)
    else:
        secrets = look_up(lookup, run.tenant, given["secret"])
    added = {
        header.lower(): _entry(settings.webhook_secrets, name, f"the header {header}", signs=False)[
            0
        ].get_secret_value()
        for header, name in (given["headers"] or {}).items()
    }
    body = json.dumps(_payload(run.event), ensure_ascii=False, separators=(",", ":"))
    now = datetime.now(UTC)
    all_headers = {
        "content-type": "application/json",
        "user-agent": "effect-outbox",
        **added,
        **signed_headers(run.webhook_id or run.effect_id, now, body, secrets),
    }
    proxy = Proxy.of(settings)
    response = send(
        target,
        all_headers,
        body.encode(),
        connect_s=CONNECT_TIME.total_seconds(),
        total_s=TOTAL_TIME.total_seconds(),
        proxy=proxy,
        secrets=secrets,
        tenant=run.tenant,
        before_request=lambda: run.endpoints.require_open(url) if run.endpoints else None,
    )
    if run.endpoints and (pause := requested_pause(response, now)):
        run.endpoints.hold(url, pause, f"{response.origin}, which answered {response.status}")
    raise_for_status(response, now)
    return {"status": response.status}


def _target(given: Mapping[str, Any], allow_private: Iterable[str]) -> Target:
    """Check the vars, without echoing any. Raises DefinitiveError."""
    are_strings = all(isinstance(given.get(name), str) for name in ("url", "secret"))
    if given.keys() - {"url", "secret", "headers"} or not are_strings:
        raise DefinitiveError("webhook takes the vars url and secret, both strings, and nothing else but headers")
    headers = {} if given.get("headers") is None else given["headers"]
    if not isinstance(headers, dict) or not all(map(is_id, headers.values())):
        raise DefinitiveError(
            'headers must map each header to the name of an entry in OUTBOX_WEBHOOK_SECRETS: {"Authorization": "token"}'
        )
    if not all(_HEADER_NAME.fullmatch(name) and not _OWN_HEADERS.fullmatch(name) for name in headers):
        raise DefinitiveError(
            "headers has an invalid name, or one that the delivery sets, such as Host or Content-Type"
        )
    return Target.of(given["url"], allow_private)


def _entry(entries: Mapping[str, Sequence[SecretStr]], name: str, what: str, *, signs: bool) -> Sequence[SecretStr]:
    """Return signing secrets or a header's value. A signing secret is never sent."""
    usable = {key: one for key, one in entries.items() if one[0].get_secret_value().startswith(SECRET_PREFIX) == signs}
    if name not in usable:
        # Do not echo the name: it may have been set to the secret itself by mistake.
        names = ", ".join(sorted(usable)) or "none"
        raise DefinitiveError(f"{what} must name an entry in OUTBOX_WEBHOOK_SECRETS; available: {names}")
    return usable[name]


def _check_vars(given: Mapping[str, Any]) -> None:
    """Only workers need the secrets and the allowed addresses, so those are not checked."""
    try:
        _target(given, ())
    except DefinitiveError as error:
        raise InvalidInputError(f"vars: {error}") from None


def _declared_signature(run: Run, url: str, secret: str, headers: object = None) -> None: ...


def _declare(sender: Callable[..., object]) -> None:
    """Mark a function as sending webhooks, so that invalid vars are rejected when subscribing.

    If that check is bypassed, the bot dead-letters the effect without retrying.
    """
    signature = inspect.signature(_declared_signature)
    vars(sender).update(__signature__=signature, outbox_check_vars=_check_vars, outbox_sends_webhooks=True)


_declare(webhook)


def _payload(event: Event) -> dict[str, Any]:
    at = (event.occurred_at or event.recorded_at).astimezone(UTC)
    return event_argument(event) | {"timestamp": at.isoformat(timespec="milliseconds").replace("+00:00", "Z")}
