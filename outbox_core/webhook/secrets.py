"""Get a delivery's signing secrets from the application's function, without showing anything that it has produced."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from pydantic import SecretStr

from outbox_core.common.user_code import reraise_shutdown
from outbox_core.engine.run.event_loop import run_coroutine
from outbox_core.errors import BotOverstayedError, ConfigurationError, DefinitiveError
from outbox_core.settings import is_webhook_secret
from outbox_core.webhook.sending import NotDeliveredError

if TYPE_CHECKING:
    from outbox_core.tasks.lifespan import Lifespan

MAX_SECRETS = 5

Found = str | SecretStr | Iterable[str | SecretStr] | None
Lookup = Callable[..., Found | Awaitable[Found]]
"""A function of a tenant and a secret's name, and optionally of `lifespan`."""


def require_lookup(lookup: Lookup) -> None:
    """Raise ConfigurationError unless a delivery can call this function."""
    extra = {"lifespan": None} if takes_lifespan(lookup) else {}
    if extra and not inspect.iscoroutinefunction(lookup):
        raise ConfigurationError("webhook_sender: a secrets function that takes lifespan must be `async def`")
    try:
        inspect.signature(lookup).bind("tenant", "name", **extra)
    except TypeError:
        raise ConfigurationError("webhook_sender: secrets must be a function of a tenant and a name") from None
    except ValueError:  # A built-in function may have no signature.
        return


def with_lifespan(lookup: Lookup, lifespan: Lifespan | None) -> Lookup:
    """Give the function the app's lifespan. Raises RetryLater until that has started."""
    if lifespan is None or not lifespan.is_defined:
        raise DefinitiveError("the secrets function takes lifespan, so pass lifespan= to install()")
    lifespan.enter()
    return partial(lookup, lifespan=lifespan.value)


def takes_lifespan(lookup: Lookup) -> bool:
    """Return whether the function has the parameter `lifespan`."""
    try:
        return "lifespan" in inspect.signature(lookup).parameters
    except (TypeError, ValueError):
        return False


def look_up(lookup: Lookup, tenant: str, name: str) -> list[SecretStr]:
    """Return the current secrets. Raises NotDeliveredError if the function raises, or else DefinitiveError."""
    secrets: list[SecretStr] = []
    error_class = ""
    try:
        secrets = _call(lookup, tenant, name)
    except BaseException as error:
        error.__context__ = None  # A time limit can interrupt the handling of an error that has the secret.
        reraise_shutdown(error)
        if isinstance(error, BotOverstayedError):
            raise
        error_class = type(error).__name__
    if error_class:  # Raised here, so that it has no link to the function's exception, or to its local variables.
        raise NotDeliveredError(f"the secrets function raised {error_class}; its message is hidden")
    if not secrets:
        raise DefinitiveError("the secrets function returned no secret")
    if len(secrets) > MAX_SECRETS:
        raise DefinitiveError(f"the secrets function returned more than {MAX_SECRETS} secrets")
    if not all(is_webhook_secret(secret.get_secret_value()) for secret in secrets):
        raise DefinitiveError(
            "the secrets function returned a malformed secret; it must be whsec_ followed by 24 to 64 bytes in Base64"
        )
    return secrets


def _call(lookup: Lookup, tenant: str, name: str) -> list[SecretStr]:
    """A lazy result, such as a query, is read here too, because that can raise."""
    found: Any = lookup(tenant, name)
    if inspect.iscoroutine(found):
        found = run_coroutine(found)
    if not found:
        return []
    is_several = isinstance(found, Iterable) and not isinstance(found, str | bytes)
    values = islice(found, MAX_SECRETS + 1) if is_several else [found]
    return [value if isinstance(value, SecretStr) else SecretStr(value) for value in values]
