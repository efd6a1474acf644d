"""Choose the broker URL of the worker app."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Any

import click
from celery.app.utils import Settings as CelerySettings

from outbox_core.worker.celery.broker import connection_settings

if TYPE_CHECKING:
    from outbox_core.settings import Settings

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
    return {**connection_settings(url), "result_backend": _command_line("result_backend")}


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
