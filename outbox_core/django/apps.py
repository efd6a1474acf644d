"""Connect the outbox to Django: its transactions, system checks and test databases."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import celery  # Importing `current_app` would let Django create the default app, as it inspects this module.
from celery import signals
from django import conf as django_conf
from django.apps import AppConfig
from django.core import checks
from django.core.signals import setting_changed
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate

from outbox_core.django.conf import database_alias, has_table_of_calls, is_testing
from outbox_core.django.internals import watch_transactions
from outbox_core.django.transactions import Django, detached
from outbox_core.errors import ConfigurationError
from outbox_core.settings import PREFIX, load_settings
from outbox_core.tasks import framework
from outbox_core.tasks.internals import all_apps, default_app, unproxied, wrap_replace
from outbox_core.wiring import open_postgres

_NOT_INSTALLED = (
    "no Celery app has an outbox; call install(app) in your celery.py, and import it in the project's __init__.py"
)


class OutboxConfig(AppConfig):
    """The app in INSTALLED_APPS."""

    name = "outbox_core.django"
    label = "effect_outbox"
    verbose_name = "Outbox"

    def ready(self) -> None:
        """Make calls join `atomic()` blocks."""
        self._django = Django()
        self._test_database = None
        framework.register(self._django)
        watch_transactions()
        wrap_replace(detached)  # It raises, which rolls back the block that it was called in.
        checks.register(check_outbox)
        checks.register(check_driver)
        setting_changed.connect(self._on_setting_changed)
        connection_created.connect(self._on_connection)
        pre_migrate.connect(self._before_migrate, sender=self)
        post_migrate.connect(self._after_migrate, sender=self)
        if "outbox_core.django" in str(getattr(django_conf.settings, "TASKS", "")):
            signals.worker_init.connect(_register_tasks)

    def _on_setting_changed(self, setting: str, **_: Any) -> None:
        if setting.startswith(PREFIX):
            self._django.alias = database_alias()
            _reload_settings()

    def _on_connection(self, connection: Any, **_: Any) -> None:
        """Follow the test runner, which renames the database."""
        name = connection.settings_dict["NAME"]
        if is_testing() and connection.alias == self._django.alias and name != self._test_database:
            self._test_database = name
            _reload_settings()

    def _needs_tables(self, alias: str) -> bool:
        return alias == self._django.alias and has_table_of_calls(alias) and not _settings_error()

    def _before_migrate(self, using: str, plan: Any = (), **_: Any) -> None:
        """A project's data migration may call a task before this app's own migrations have run."""
        goes_forwards = any(not backwards for _migration, backwards in plan or ())
        if goes_forwards and self._needs_tables(using):
            import_module("outbox_core.django.schema").apply_if_missing(using)

    def _after_migrate(self, using: str, **_: Any) -> None:
        if is_testing() and self._needs_tables(using):
            import_module("outbox_core.django.schema").apply_all(using)


def _register_tasks(**_: Any) -> None:
    import_module("outbox_core.django.running").register_imported()


def _installed_apps() -> list[Any]:
    # Without a default app, `current_app` would create one, and other threads would call its copies of shared tasks.
    apps = all_apps() if default_app() is None else [unproxied(celery.current_app), *all_apps()]
    return [app for app in dict.fromkeys(apps) if hasattr(app, "outbox")]


def installed_app() -> Any:
    """Return the Celery app that has an outbox, preferring the current one. Raises ConfigurationError."""
    if not (apps := _installed_apps()):
        raise ConfigurationError(_NOT_INSTALLED)
    return apps[0]


def _reload_settings() -> None:
    for app in _installed_apps():
        app.outbox.reload_settings()


def _settings_error() -> str:
    try:
        open_postgres(load_settings())
    except ConfigurationError as error:
        return str(error)
    return ""


def check_outbox(**_: Any) -> list[Any]:
    """Report invalid settings, an unsuitable database and a missing `install`, without connecting."""
    if error := _settings_error():
        return [checks.Error(error, id="effect_outbox.E001")]
    apps = _installed_apps()
    if not apps:
        return [checks.Error(_NOT_INSTALLED, id="effect_outbox.E002")]
    alias = database_alias()
    if not has_table_of_calls(alias):
        message = (
            f"DATABASES[{alias!r}] is not PostgreSQL, so calls, signals and events in atomic() are stored after "
            "the commit, and a crash just after the commit can lose one"
        )
        hint = "Use PostgreSQL to store them in the transaction, or add this check to SILENCED_SYSTEM_CHECKS."
        return [checks.Warning(message, hint, id="effect_outbox.W002")]
    if all(app.outbox.settings.postgres_url is None for app in apps):
        message = (
            "the outbox does not use Django's settings; "
            "call install(app) without settings, after DJANGO_SETTINGS_MODULE is set"
        )
        return [checks.Error(message, id="effect_outbox.E003")]
    return []


def check_driver(**_: Any) -> list[Any]:
    """Report that Django has left psycopg2 for psycopg 3, as it does once the `django` extra has installed that."""
    uses_psycopg = sys.modules.get("psycopg") is not None and "django.db.backends.postgresql.base" in sys.modules
    if not uses_psycopg or find_spec("psycopg2") is None:
        return []
    hint = (
        "Its queries and adapters can behave differently. To keep psycopg2, uninstall psycopg and install "
        "effect-outbox without the django extra. Otherwise uninstall psycopg2, or silence this check."
    )
    return [checks.Warning("Django uses psycopg 3, although psycopg2 is installed", hint, id="effect_outbox.W001")]
