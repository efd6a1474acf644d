"""Load and validate a deployment's settings from OUTBOX_* environment variables, and from a Django project's settings.

Each field of `common.limits.Limits`, which defines the defaults, is set by OUTBOX_<NAME>.
"""

from __future__ import annotations

import base64
import binascii
import difflib
import hashlib
import ipaddress
import json
import os
import re
import sys
from contextlib import suppress
from dataclasses import fields
from datetime import timedelta
from functools import lru_cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import parse_qsl, unquote, unquote_plus, urlsplit

from pydantic import BeforeValidator, Field, InstanceOf, PrivateAttr, SecretStr, ValidationError
from pydantic_settings import BaseSettings, NoDecode, SettingsConfigDict

from outbox_core.common.ids import is_id
from outbox_core.common.limits import DONE_TTL, SHORTEST_RETENTION, Limits, parse_duration
from outbox_core.common.redaction import safe_repr
from outbox_core.common.urls import split_scheme
from outbox_core.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

PREFIX = "OUTBOX_"
READY_FILE = "OUTBOX_DEV_READY_FILE"
"""The variable that names the file which a worker or beat of the development stack creates once it has started."""

DEFAULT_MONGO_URL = "mongodb://127.0.0.1:27017/"

_COUNT = re.compile(r"\d{1,12}", re.ASCII)
_MODULE = re.compile(r"[^\W\d]\w*(\.[^\W\d]\w*)*")
_DATABASE = re.compile(r"[A-Za-z0-9_-]{1,63}", re.ASCII)
_HOST = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*\.?", re.ASCII)
_SECRET_PREFIX = "whsec_"  # noqa: S105 - a prefix, not a secret
_SHORTEST_KEY, _LONGEST_KEY = 24, 64
_HEADER_VALUE = re.compile(r"(?!whsec_)[!-~]([ -~]*[!-~])?")
_SECRETS_FORM = 'must be a JSON object of names and secrets, for example {"shop": "whsec_…"}'
_SWITCH = {"on": True, "true": True, "1": True, "off": False, "false": False, "0": False}

# Among authMechanismProperties=AWS_SESSION_TOKEN:…,SERVICE_NAME:…
_SESSION_TOKEN = re.compile(r"AWS_SESSION_TOKEN(?::|%3A)([^,]+)", re.ASCII | re.IGNORECASE)

_OTEL_HEADERS = ("OTEL_EXPORTER_OTLP_HEADERS", "OTEL_EXPORTER_OTLP_TRACES_HEADERS")

_IGNORED_PREFIXES = ("OUTBOX_TEST_", "OUTBOX_DEV_")
"""Variables of the tests and of the development stack, read elsewhere."""

# Kubernetes sets these in every pod if the namespace has a service whose name begins with "outbox".
_SERVICE_LINK = re.compile(r"OUTBOX_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP)(_\w+)?)?)")


def parse_count(text: str, example: object = 200) -> int:
    """Read a whole number; raise ValueError otherwise."""
    if _COUNT.fullmatch(text.strip()) is None:
        raise ValueError(f"{safe_repr(text)} is not a whole number; use for example {example}")
    return int(text)


def _retention(value: object, example: str = "90d") -> object:
    """Require a unit, because "30" would mean seconds and delete a month's events."""
    if value in (None, "", "off"):
        return None
    duration = value
    if isinstance(value, str) and not value.strip()[-1:].isdigit():
        with suppress(ValueError):  # Its examples are too short for a retention.
            duration = parse_duration(value)
    if not isinstance(duration, timedelta) or duration <= timedelta(0):
        raise ValueError(
            f"must be off, or a duration above 0 with a unit such as d or w, up to ten years; use for example {example}"
        )
    return duration


def parse_task_retention(value: object) -> timedelta:
    """Read how long a finished task is kept. Raises ValueError."""
    with suppress(ValueError):
        duration = _retention(value)
        if isinstance(duration, timedelta) and SHORTEST_RETENTION <= duration <= DONE_TTL:
            return duration
    raise ValueError(f"{value!r:.40} must be a duration with a unit, from 1h to 7d, such as 12h")


def _failed_retention(value: object) -> object:
    duration = _retention(value, "30d")
    if isinstance(duration, timedelta) and duration < SHORTEST_RETENTION:
        raise ValueError("must be at least 1h, or off; use for example 30d")
    return duration


def _audit_retention(value: object) -> object:
    duration = _retention(value, "365d")
    if isinstance(duration, timedelta) and duration < DONE_TTL:
        raise ValueError("must be at least 7d, because `outbox audit` reads newer records; use for example 365d")
    return duration


def _mongo_url(value: object) -> object:
    """Check only the scheme. Never echo the value, which may contain a password."""
    text = _secret_text(value)
    if text is not None and not text.startswith(("mongodb://", "mongodb+srv://")):
        raise ValueError(
            "must begin with mongodb:// or mongodb+srv://, for example mongodb://host:27017/?replicaSet=rs0"
        )
    return value


def _postgres_url(value: object) -> object:
    """Also accept SQLAlchemy's form, which names a driver."""
    if (text := _secret_text(value)) is None:
        return value
    url, found = re.subn(r"^postgres(ql)?(\+\w+)?://", "postgresql://", text)
    if not found:
        raise ValueError("must begin with postgresql://, for example postgresql://user@host:5432/database")
    return url


def _sql_name(value: object) -> object:
    if isinstance(value, str) and not value.isprintable():
        raise ValueError(f"{safe_repr(value)} is not the name of a table or column")
    return value


def _broker_url(value: object) -> object:
    text = _secret_text(value)
    if text is not None:
        scheme, port = _scheme_and_port(text.split(";")[0])
        if scheme not in {"redis", "rediss", "sentinel", "memory", "outbox"} or port == 0:
            raise ValueError("must be a Redis URL, for example redis://host:6379/0, or outbox:// for no broker")
    return value


def _scheme_and_port(url: str) -> tuple[str, int | None]:
    """Return the scheme and port, with 0 for an invalid port."""
    parts = urlsplit(url)
    try:
        return parts.scheme, parts.port
    except ValueError:
        return parts.scheme, 0


def _github_secret(value: object) -> object:
    if _secret_text(value) == "":
        raise ValueError("is empty; set it to the secret of the webhook, or leave it unset")
    return value


def _webhook_secrets(value: object) -> object:
    """Read {"name": "whsec_…"} or {"name": ["whsec_new…", "whsec_old…"]} or {"name": {"header": "…"}}. Echo none."""
    if not isinstance(value, str):
        return value
    try:
        parsed = json.loads(value)
    except ValueError:
        raise ValueError(_SECRETS_FORM) from None
    if not isinstance(parsed, dict):
        raise ValueError(_SECRETS_FORM)  # noqa: TRY004 - pydantic requires ValueError
    by_name: dict[str, tuple[str, ...]] = {}
    for name, secrets in parsed.items():
        by_name[name] = tuple(secrets) if isinstance(secrets, list) else (secrets,)
        if not is_id(name):
            raise ValueError(f"{safe_repr(name)} is not a valid secret name; use up to 64 of A-Z a-z 0-9 . _ -")
        if isinstance(secrets, dict) and secrets.keys() == {"header"}:
            by_name[name] = (secrets["header"],)
            if not isinstance(secrets["header"], str) or not _HEADER_VALUE.fullmatch(secrets["header"]):
                raise ValueError(f"{name}: a header's value must be one line of ASCII, and not a signing secret")
        elif not by_name[name] or not all(is_webhook_secret(secret) for secret in by_name[name]):
            raise ValueError(
                f"{name}: a secret must be whsec_ followed by 24 to 64 random bytes in Base64; "
                'write a header\'s value as {"header": "…"}'
            )
    return by_name


def is_webhook_secret(secret: object) -> bool:
    """Return whether a value is a Standard Webhooks signing secret."""
    if not isinstance(secret, str) or not secret.startswith(_SECRET_PREFIX):
        return False
    text = secret.removeprefix(_SECRET_PREFIX)
    try:
        key = base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except (binascii.Error, ValueError):
        return False
    return _SHORTEST_KEY <= len(key) <= _LONGEST_KEY


def _allow_private(value: object) -> object:
    """Read on (every address), off (none), or hosts and networks joined by commas."""
    if not isinstance(value, str):
        return value
    if value.lower() in _SWITCH:
        return ("0.0.0.0/0", "::/0") if _SWITCH[value.lower()] else ()
    names = tuple(part.strip() for part in value.split(",") if part.strip())
    for name in names:
        if not _is_network(name) and (_HOST.fullmatch(name) is None or name.replace(".", "").isdigit()):
            raise ValueError(
                f"{safe_repr(name)} is not a host or network; use on, off, or for example 10.0.0.0/8,hooks.internal"
            )
    return names


def _proxy_url(value: object) -> object:
    """Check the URL of a proxy without echoing it, because it may contain a password."""
    if not isinstance(value, str):
        return value
    with suppress(ValueError):
        url = urlsplit(value)
        has_address = url.hostname and url.port != 0 and url.path in {"", "/"}
        if url.scheme in {"http", "https"} and has_address and value.isascii() and value.isprintable():
            return value
    raise ValueError("must be an http or https URL without a path, such as http://proxy.internal:3128")


def _is_network(name: str) -> bool:
    try:
        ipaddress.ip_network(name, strict=False)
    except ValueError:
        return False
    return True


def _secret_text(value: object) -> str | None:
    if isinstance(value, SecretStr):
        return value.get_secret_value()
    return value if isinstance(value, str) else None


def _database(value: object, *, kind: str = "database") -> object:
    if isinstance(value, str) and _DATABASE.fullmatch(value) is None:
        raise ValueError(f"{safe_repr(value)} is not a valid {kind} name; use up to 63 of A-Z a-z 0-9 _ -")
    return value


def _modules(value: object) -> object:
    if not isinstance(value, str):
        return value
    modules = tuple(part.strip() for part in value.split(",") if part.strip())
    for module in modules:
        if _MODULE.fullmatch(module) is None:
            raise ValueError(f"{safe_repr(module)} is not a valid module name; use for example shop.bots,billing.bots")
    return modules


def _switch(value: object) -> object:
    if not isinstance(value, str):
        return value
    if value.lower() not in _SWITCH:
        raise ValueError(f"{safe_repr(value)} is neither on nor off")
    return _SWITCH[value.lower()]


def _one_of(*choices: str) -> BeforeValidator:
    def check(value: object) -> object:
        if not isinstance(value, str):
            return value
        if value.lower() not in choices:
            raise ValueError(f"{safe_repr(value)} is not one of {', '.join(choices)}")
        return value.lower()

    return BeforeValidator(check)


def _parse_limit(text: str, default: object) -> object:
    if isinstance(default, bool | None):
        return _switch(text)
    return parse_duration(text) if isinstance(default, timedelta) else parse_count(text, default)


def _parse_limits(variables: Mapping[str, str]) -> tuple[dict[str, Any], list[str]]:
    """Return the limits that the variables set, and a message for each invalid one."""
    limits: dict[str, Any] = {}
    problems = []
    for name, default in _limit_defaults().items():
        if (variable := f"{PREFIX}{name.upper()}") in variables:
            try:
                limits[name] = _parse_limit(variables[variable], default)
            except ValueError as error:
                problems.append(f"{variable}: {error}")
    return limits, problems


def _limits_from_environment() -> Limits:
    limits, problems = _parse_limits(os.environ)
    if problems:
        raise ConfigurationError("; ".join(problems))
    return Limits(**limits)


class Settings(BaseSettings):
    """A deployment's settings, normally read by `load_settings`. See docs/reference/settings.md.

    Fields that are not passed come from the environment. URLs are held as secrets because they may contain passwords.
    Each entry of `webhook_secrets` lists its newest secret first.
    """

    model_config = SettingsConfigDict(
        env_prefix=PREFIX, frozen=True, extra="forbid", validate_default=False, hide_input_in_errors=True
    )

    mongo_url: Annotated[SecretStr, BeforeValidator(_mongo_url)] = Field(
        default_factory=lambda: SecretStr(DEFAULT_MONGO_URL)
    )
    mongo_db: Annotated[str, BeforeValidator(_database)] = "outbox"
    broker_url: Annotated[SecretStr, BeforeValidator(_broker_url)] = SecretStr("redis://127.0.0.1:6379/0")
    postgres_url: Annotated[SecretStr | None, BeforeValidator(_postgres_url)] = None
    postgres_schema: Annotated[str, BeforeValidator(partial(_database, kind="schema"))] = "outbox"
    postgres_table: Annotated[str, BeforeValidator(_sql_name)] = ""
    postgres_id_column: Annotated[str, BeforeValidator(_sql_name)] = "id"
    postgres_tenant_column: Annotated[str, BeforeValidator(_sql_name)] = "tenant_id"
    postgres_deleted_at_column: Annotated[str, BeforeValidator(_sql_name)] = "deleted_at"
    postgres_notify: Annotated[bool, BeforeValidator(_switch)] = True
    django_database: str = ""
    bots: Annotated[tuple[str, ...], NoDecode, BeforeValidator(_modules)] = ()
    hints: Annotated[bool, BeforeValidator(_switch)] = True
    github_secret: Annotated[SecretStr | None, BeforeValidator(_github_secret)] = None
    flower_without_login: Annotated[bool, BeforeValidator(_switch)] = False
    webhook_secrets: Annotated[dict[str, tuple[SecretStr, ...]], NoDecode, BeforeValidator(_webhook_secrets)] = {}
    webhook_allow_private: Annotated[tuple[str, ...], NoDecode, BeforeValidator(_allow_private)] = ()
    webhook_proxy: Annotated[SecretStr | None, BeforeValidator(_proxy_url)] = None
    webhook_address_check: Annotated[str, _one_of("worker", "proxy")] = "worker"
    log_format: Annotated[str, _one_of("plain", "console", "json")] = "plain"
    traces: Annotated[str, _one_of("off", "app", "env")] = "off"
    task_retention: Annotated[timedelta, BeforeValidator(parse_task_retention)] = DONE_TTL
    failed_retention: Annotated[timedelta | None, BeforeValidator(_failed_retention)] = None
    dead_letter_retention: Annotated[timedelta | None, BeforeValidator(_failed_retention)] = None
    event_retention: Annotated[timedelta | None, BeforeValidator(_retention)] = None
    audit_retention: Annotated[timedelta | None, BeforeValidator(_audit_retention)] = None
    health_file: str = ""
    library_check: Annotated[str, _one_of("error", "warn")] = "error"
    limits: InstanceOf[Limits] = Field(default_factory=_limits_from_environment)
    _postgres_is_derived: bool = PrivateAttr(default=False)
    _has_django_login: bool = PrivateAttr(default=False)

    @property
    def has_mongo_url(self) -> bool:
        """False if `mongo_url` is only the default."""
        return "mongo_url" in self.model_fields_set

    @property
    def url_database(self) -> str:
        """The database that `mongo_url` names, or else the one in use. It is "" if `mongo_db` was chosen."""
        if "mongo_db" in self.model_fields_set:
            return ""
        address = split_scheme(self.mongo_url.get_secret_value())[1].partition("?")[0]
        name = address.partition("/")[2]
        return self.mongo_db if name in {"", "admin"} else name

    @property
    def postgres_location(self) -> str:
        """The PostgreSQL schema as "DATABASE.SCHEMA@DIGEST", with a digest of the server's address, or "" if none."""
        if self.postgres_url is None:
            return ""
        address, _, query = split_scheme(self.postgres_url.get_secret_value())[1].partition("?")
        host, _, database = address.rpartition("@")[2].partition("/")
        options = dict(parse_qsl(query))
        server = f"{options.get('host', host)}:{options.get('port', '')}".removesuffix(":").removesuffix(":5432")
        digest = hashlib.sha256(server.encode()).hexdigest()[:16]
        return f"{options.get('dbname', unquote(database))}.{self.postgres_schema}@{digest}"

    @property
    def uses_mongo(self) -> bool:
        """False if PostgreSQL is the only configured database. A URL that comes from Django's does not count."""
        return self.postgres_url is None or self.has_mongo_url or self._postgres_is_derived

    def postgres_login(self) -> Mapping[str, object]:
        """Return what Django's database backend adds to the URL for a new connection, such as a token."""
        if not self._has_django_login:
            return {}
        return dict(import_module("outbox_core.django.conf").login(self.django_database))

    def with_django(self, alias: str, url: str, *, its_login: bool = False) -> Settings:
        """Return a copy that stores calls in one of Django's databases, and uses the same MongoDB."""
        copy = self.model_copy(update={"django_database": alias, "postgres_url": SecretStr(url)})
        copy._postgres_is_derived = self.uses_mongo  # noqa: SLF001 - the same class
        copy._has_django_login = its_login  # noqa: SLF001 - as above
        return copy


def load_settings() -> Settings:
    """Read settings from the environment. Raises ConfigurationError naming every invalid variable in one line.

    Unknown OUTBOX_* variables are rejected as typos, except OUTBOX_TEST_* and OUTBOX_DEV_*. In a Django project that
    has `outbox_core.django` in INSTALLED_APPS, Django's settings take precedence.
    """
    settings: Settings | None = None
    if may_use_django():
        settings = import_module("outbox_core.django.conf").project_settings()
    return settings or parse_settings({})


def environment_values() -> dict[str, str]:
    """Return the text of each field's variable, by the name of the field, if it is set."""
    texts = {name: os.environ.get(f"{PREFIX}{name.upper()}") for name in Settings.model_fields}
    return {name: text for name, text in texts.items() if text is not None}


def under_test_kit(settings: Settings, earlier: Mapping[str, str]) -> Settings:
    """Apply the variables that were set or changed since `environment_values` returned `earlier`, as by a fixture.

    MongoDB counts as configured, because the kit replaces it. A Django project's test runner manages its settings
    itself. Raises ConfigurationError.
    """
    if settings.django_database:
        return settings
    changed = tuple(item for item in environment_values().items() if item not in earlier.items())
    later = _parsed_values(changed) if changed else {}
    return settings.model_copy(update={"mongo_url": settings.mongo_url, **later})


@lru_cache(maxsize=1)
def _parsed_values(texts: tuple[tuple[str, str], ...]) -> Mapping[str, object]:
    parsed = parse_settings({})
    return {name: getattr(parsed, name) for name, _text in texts}


def may_use_django() -> bool:
    """Return whether this process has Django settings, without loading them."""
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        return find_spec("django") is not None
    return bool(getattr(getattr(sys.modules.get("django.conf"), "settings", None), "configured", False))


def parse_settings(overrides: Mapping[str, str]) -> Settings:
    """Read the environment, with `overrides` in place of its variables. Raises ConfigurationError."""
    variables = {**os.environ, **overrides}
    limits, invalid_limits = _parse_limits(variables)
    problems = [*_unknown(name for name in variables if name.startswith(PREFIX)), *invalid_limits]
    by_field = {name.removeprefix(PREFIX).lower(): value for name, value in overrides.items()}
    given: dict[str, Any] = {name: by_field[name] for name in by_field.keys() & Settings.model_fields.keys()}
    settings: Settings | None = None
    try:
        settings = Settings(**{**given, "limits": Limits()})
    except ValidationError as error:
        problems += _error_messages(error)
    if problems or settings is None:
        raise ConfigurationError("; ".join(problems))
    return settings.model_copy(update={"limits": Limits(**limits)})


def _password(url: str) -> str:
    """Return the password in a possibly malformed URL, or "" if it has none."""
    rest = split_scheme(url)[1]
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    user, at, _ = (authority if "@" in authority else rest).rpartition("@")
    return user.partition(":")[2] if at else ""


def _secret_options(url: str) -> Iterator[str]:
    """Yield the secrets in a URL's query options."""
    for option in re.split(r"[?&;]", url):
        name, _, value = option.partition("=")
        if "password" in name.lower():
            yield value
        for text in (value, unquote(value)):
            yield from _SESSION_TOKEN.findall(text)


def secrets_of(settings: Settings) -> Iterator[str]:
    """Yield every secret in the settings and the OTEL_* headers, in both encoded and decoded forms."""
    for url in filter(None, (settings.mongo_url, settings.broker_url, settings.postgres_url, settings.webhook_proxy)):
        text = url.get_secret_value()
        for secret in (*map(_password, text.split(";")), *_secret_options(text)):
            yield from (secret, unquote(secret), unquote_plus(secret))
    if settings.github_secret is not None:
        yield settings.github_secret.get_secret_value()
    for signing in (secret.get_secret_value() for secrets in settings.webhook_secrets.values() for secret in secrets):
        yield from (signing, signing.removeprefix(_SECRET_PREFIX).rpartition(" ")[2])  # Also without "Bearer ".
    for variable in _OTEL_HEADERS:
        for header in os.environ.get(variable, "").split(","):
            value = header.partition("=")[2].strip()
            yield from (value, unquote(value), *unquote(value).split())


def variable_names() -> tuple[str, ...]:
    """Return every variable that `load_settings` reads."""
    own = [name for name in Settings.model_fields if name != "limits"]
    return tuple(f"{PREFIX}{name.upper()}" for name in (*own, *_limit_defaults()))


def _limit_defaults() -> Mapping[str, object]:
    return {field.name: field.default for field in fields(Limits)}


def _unknown(variables: Iterable[str]) -> Iterator[str]:
    known = variable_names()
    for variable in sorted(variables):
        if variable in known or variable.startswith(_IGNORED_PREFIXES) or _SERVICE_LINK.fullmatch(variable):
            continue
        suggestions = difflib.get_close_matches(variable, known, n=1, cutoff=0.7)
        yield f"{variable} is not a known setting" + (
            f"; did you mean {suggestions[0]}?" if suggestions else "; remove it"
        )


def _error_messages(error: ValidationError) -> Iterator[str]:
    for problem in error.errors(include_url=False, include_input=False, include_context=False):
        text = problem["msg"].removeprefix("Value error, ")
        yield f"{PREFIX}{str(problem['loc'][0]).upper()}: {text}"
