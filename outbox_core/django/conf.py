"""Read the outbox's settings from Django's. This needs no `django.setup()`."""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Mapping
from datetime import timedelta
from typing import Any
from urllib.parse import quote, urlencode

from django import conf as django_conf
from django.db import DEFAULT_DB_ALIAS, connections

from outbox_core.common.user_code import catchable
from outbox_core.errors import ConfigurationError, UnreachableError
from outbox_core.settings import PREFIX, Settings, parse_settings

_APP_NAMES = frozenset({"outbox_core.django", "outbox_core.django.apps.OutboxConfig"})
_ALIAS = "OUTBOX_DJANGO_DATABASE"
_VENDORS = frozenset({"postgresql", "sqlite", "mysql"})
_PARAMETERS = {"NAME": "dbname", "USER": "user", "PASSWORD": "password", "HOST": "host", "PORT": "port"}
_NOT_FOR_LIBPQ = frozenset({
    "assume_role", "autocommit", "client_encoding", "context", "cursor_factory", "isolation_level", "pool",
    "prepare_threshold", "row_factory", "server_side_binding",
})  # fmt: skip

_log = logging.getLogger("outbox.django")


def project_settings() -> Settings | None:
    """Return the settings, or None if the project lacks the app. Raises ConfigurationError."""
    try:
        installed = django_conf.settings.INSTALLED_APPS
    except catchable() as error:  # User code; a process that needs Django fails by itself.
        _log.warning("Django's settings do not load (%s: %s); using only the environment", type(error).__name__, error)
        return None
    if _APP_NAMES.isdisjoint(installed):
        return None
    given = {name: getattr(django_conf.settings, name) for name in dir(django_conf.settings) if name.startswith(PREFIX)}
    settings = parse_settings({name: _text(value) for name, value in given.items() if value is not None})
    alias = database_alias()
    database = _database(alias)
    if not has_table_of_calls(alias):
        return settings.model_copy(update={"django_database": alias})
    url = _url(database)
    if settings.postgres_url is not None and not is_testing():
        return settings.with_django(alias, settings.postgres_url.get_secret_value())
    return settings.with_django(alias, url, its_login=True)


def login(alias: str) -> dict[str, object]:
    """Ask the database backend how to connect now. Raises UnreachableError."""
    try:
        parameters = connections.create_connection(alias).get_connection_params()
    except catchable() as error:  # A token service may be down.
        raise UnreachableError(
            f"PostgreSQL: Django's database backend gave no login ({type(error).__name__})"
        ) from error
    return {name: value for name, value in parameters.items() if name not in {*_NOT_FOR_LIBPQ, "dbname", "options"}}


def database_alias() -> str:
    """Return the key in DATABASES of the database whose transactions calls join."""
    return str(getattr(django_conf.settings, _ALIAS, None) or os.environ.get(_ALIAS) or DEFAULT_DB_ALIAS)


def has_table_of_calls(alias: str) -> bool:
    """Return whether calls are written in a database's transactions, and not after them."""
    return alias in connections and connections[alias].vendor == "postgresql"


def is_testing() -> bool:
    """Return whether a test runner has called `setup_test_environment`."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def _text(value: object) -> str:
    """Return a setting as its environment variable would hold it."""
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, timedelta):
        return f"{value.total_seconds():.3f}s"
    if isinstance(value, Mapping):
        return json.dumps(dict(value), default=str)
    if isinstance(value, list | tuple | set | frozenset):
        return ",".join(map(str, value))
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _database(alias: str) -> Mapping[str, Any]:
    if alias not in connections:
        raise ConfigurationError(f"{_ALIAS}: DATABASES has no {alias!r:.80}; use one of {', '.join(connections)}")
    database: Mapping[str, Any] = connections[alias].settings_dict
    if connections[alias].vendor not in _VENDORS:
        raise ConfigurationError(
            f"outbox_core.django needs PostgreSQL, MySQL or SQLite, "
            f"but DATABASES[{alias!r}] uses {database['ENGINE']}; "
            f"change it, or name another database in {_ALIAS}. django-mongodb-backend does not need this app"
        )
    return database


def _url(database: Mapping[str, Any]) -> str:
    """Put everything in the query, which can also hold a socket's folder, several hosts or a service."""
    options = database["OPTIONS"]
    parameters = {name: value for name, value in options.items() if name not in _NOT_FOR_LIBPQ and value is not None}
    parameters |= {name: database[key] for key, name in _PARAMETERS.items() if database[key]}
    if "dbname" in options:  # As in Django, it overrides NAME.
        parameters["dbname"] = options["dbname"]
    if role := options.get("assume_role"):
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        parameters["options"] = f"{parameters.get('options', '')} -c role={escaped}".lstrip()
    return "postgresql:///?" + urlencode(parameters, quote_via=quote)
