"""Open the outbox and load settings for a command."""

from __future__ import annotations

import contextlib
import logging
import os
from typing import TYPE_CHECKING, Any

import click

from outbox_core.common.handlers import import_from_here, load_bots
from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.terminal import say
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.mongo.client import INDEX_PENDING, lacks_index
from outbox_core.errors import ConfigurationError, TransientError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.outbox import Outbox
from outbox_core.schema.steps import background_steps
from outbox_core.settings import PREFIX, load_settings
from outbox_core.subscriptions.bots import registry
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.telemetry.logs import set_up_logs

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


@contextlib.contextmanager
def opened(*, needs_schema: bool = True, lifecycle: bool = False) -> Iterator[Outbox]:
    """Yield the configured outbox and close it afterwards. Under `celery -A APP`, use the app's, which sends hints.

    Raises ConfigurationError for invalid settings or an outdated schema: idempotency depends on the indexes, and a
    database without them is usually the wrong one. Raises UnreachableError if it does not respond. Of two databases,
    `lifecycle` checks that of the consumers.
    """
    import_from_here()
    app = celery_app()
    outbox = app.outbox if app else Outbox.from_settings()
    set_up_logs(outbox.settings.log_format)
    pause_log = logging.getLogger("outbox.pause")
    pause_log.addFilter(_is_error)  # The command prints the same itself.
    try:
        if needs_schema:
            pending = outbox.schema_of(outbox.lifecycle if lifecycle else outbox.main_database).pending_schema()
            if not background_steps().issuperset(pending):  # Commands are available whenever workers can run.
                raise ConfigurationError(
                    "the database schema is not up to date: run `outbox schema` first, "
                    "or check that the OUTBOX_* variables name your workers' database"
                )
        yield outbox
    except TransientError as error:
        if lacks_index(error):
            raise ConfigurationError(INDEX_PENDING) from error
        raise
    finally:
        pause_log.removeFilter(_is_error)
        outbox.close()


def _is_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


def warn_if_unknown_tenant(outbox: Outbox, tenant: str) -> None:
    """Warn if the tenant has no data, since its name may be a typo."""
    store = outbox.tenant(tenant)
    if not (
        store.part(MongoEventLog).head().last_seq
        or store.part(MongoSubscriptions).all()
        or store.part(MongoAdministeredEffects).list(limit=1)
    ):
        say(f"tenant {tenant} has no events, subscriptions or calls yet")


def checked_environment(changes: Mapping[str, str]) -> dict[str, str]:
    """Return the OUTBOX_* variables with overrides. Raises ConfigurationError for a bad setting or missing bot."""
    import_from_here()
    with _environment(changes):
        settings = load_settings()
        found = {name: value for name, value in os.environ.items() if name.startswith(PREFIX)}
    if settings.django_database and settings.has_mongo_url:  # It may come from Django's settings.
        found["OUTBOX_MONGO_URL"] = settings.mongo_url.get_secret_value()
    load_bots(settings.bots)
    registry.check(settings.limits)
    return found


def apply_schema(environment: Mapping[str, str]) -> None:
    """Bring the schema of another environment's database up to date."""
    with _environment(environment):
        settings = load_settings()
    with contextlib.closing(Outbox.from_settings(settings)) as outbox:
        outbox.ensure_schema()


@contextlib.contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    previous = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def celery_app() -> Any:  # noqa: ANN401 - Celery has no type annotations
    """Return the app if running under `celery -A APP` and it has an outbox, otherwise None."""
    app = getattr(click.get_current_context().find_root().obj, "app", None)
    return app if isinstance(getattr(app, "outbox", None), Outbox) else None


def load_tasks() -> None:
    """Import the app's tasks, under `celery -A APP`."""
    if app := celery_app():
        app.loader.import_default_modules()


def load_handlers(outbox: Outbox) -> None:
    """Import the modules that a worker would: the app's tasks under `celery -A APP`, and OUTBOX_BOTS."""
    load_tasks()
    load_bots(outbox.settings.bots)


def subscription_tenant(outbox: Outbox, tenant: str | None, sub_id: str) -> str:
    """Return the given tenant, or else ALL_TENANTS unless the id names only a subscription of the default tenant."""
    if tenant is not None:
        return tenant
    if any(sub.sub_id == sub_id for sub in outbox.subscriptions(ALL_TENANTS)):
        return ALL_TENANTS
    own = outbox.tenant(DEFAULT_TENANT).part(MongoSubscriptions).all()
    return DEFAULT_TENANT if any(sub.sub_id == sub_id for sub in own) else ALL_TENANTS
