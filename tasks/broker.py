"""Choose the broker URL and translate its options into Celery settings."""

from __future__ import annotations

import logging
import os
import ssl
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import click
from celery.app.utils import Settings as CelerySettings

from outbox_core.domain.errors import ConfigurationError

if TYPE_CHECKING:
    from outbox_core.settings import Settings

_TIMEOUTS = {"socket_timeout": 5, "socket_connect_timeout": 5}  # Otherwise a publish to a hung broker never returns.
_SENTINEL_OPTIONS = ("master_name", "sentinel_username", "sentinel_password")
_CERT_REQS = ("required", "optional", "none")
_logger = logging.getLogger(__name__)


class IsolatedSettings(CelerySettings):
    """Celery's settings without the overrides from CELERY_* variables, which are meant for the application's app."""

    broker_url = property(lambda self: self.get("broker_url"))
    broker_read_url = property(lambda self: self.get("broker_read_url") or self.broker_url)
    broker_write_url = property(lambda self: self.get("broker_write_url") or self.broker_url)
    result_backend = property(lambda self: self.get("result_backend"))


def broker_settings(settings: Settings) -> dict[str, Any]:
    """Return Celery's connection settings. Raises ConfigurationError for an invalid option in the URL."""
    url = _command_line("broker") or _configured_url(settings)
    options: dict[str, Any] = {
        **_TIMEOUTS,
        "socket_keepalive": True,
        "visibility_timeout": 120,
        "unacked_restore_interval": 5,
        "unacked_restore_throttle": 1,
    }
    conf: dict[str, Any] = {"broker_transport_options": options, "result_backend": _command_line("result_backend")}
    if url.startswith("sentinel://"):
        url, sentinel_options = _sentinel(url)
        options |= sentinel_options
    elif url.startswith("rediss://"):
        conf["broker_use_ssl"] = {"ssl_cert_reqs": ssl.CERT_REQUIRED, "ssl_check_hostname": True}
        url = ";".join(map(_with_tls_defaults, url.split(";")))
    return {**conf, "broker_url": url}


def _command_line(option: str) -> str | None:
    """Return a global option of the `celery` command if it was typed, not taken from the environment."""
    context = click.get_current_context(silent=True)
    root = context.find_root() if context else None
    if root is None or root.command.name != "celery":
        return None
    return root.params[option] if root.get_parameter_source(option) is click.core.ParameterSource.COMMANDLINE else None


def _configured_url(settings: Settings) -> str:
    if "broker_url" not in settings.model_fields_set and (url := os.environ.get("CELERY_BROKER_URL")):
        _logger.warning("OUTBOX_BROKER_URL is not set; using CELERY_BROKER_URL")
        return url
    return settings.broker_url.get_secret_value()


def _sentinel(url: str) -> tuple[str, dict[str, Any]]:
    """Return the URL for kombu and its transport options. Master options on any node apply to all."""
    nodes = [urlsplit(node if "://" in node else f"sentinel://{node}") for node in url.split(";") if node]
    query = {name: value for node in nodes for name, value in parse_qsl(node.query)}
    master, username, password = (query.pop(name, None) for name in _SENTINEL_OPTIONS)
    login = next((node.netloc.rpartition("@")[0] + "@" for node in nodes if "@" in node.netloc), "")
    database = next((node.path for node in nodes if node.path.strip("/")), "/0")
    rest = database + (f"?{urlencode(query)}" if query else "")
    return ";".join(f"sentinel://{login}{node.netloc.rpartition('@')[2]}{rest}" for node in nodes), {
        "master_name": master or "mymaster",
        "sentinel_kwargs": {**_TIMEOUTS, "username": username, "password": password},
    }


def _with_tls_defaults(url: str) -> str:
    """Complete the TLS options of a URL that has some: kombu then ignores `broker_use_ssl`."""
    address, _, options = url.partition("?")
    query = dict(parse_qsl(options))
    if not any(name.startswith("ssl_") for name in query):
        return url
    given = query.get("ssl_cert_reqs", "required")
    query["ssl_cert_reqs"] = level = given.lower().removeprefix("cert_")
    if level not in _CERT_REQS:
        raise ConfigurationError(f"OUTBOX_BROKER_URL: ssl_cert_reqs is {given!r}; use one of {', '.join(_CERT_REQS)}")
    query.setdefault("ssl_check_hostname", "false" if level == "none" else "true")
    return f"{address}?{urlencode(query)}"
