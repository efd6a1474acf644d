"""Identify the service that a Celery app is, among those that share its database."""

from __future__ import annotations

from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

from celery.utils.functional import maybe_list

from outbox_core.common.urls import split_scheme
from outbox_core.engine.model.workers import Service
from outbox_core.tasks.periodic.stored import digest
from outbox_core.tasks.sending.routing import default_queue_of

_DEFAULT_PORTS = {"redis": 6379, "rediss": 6379, "sentinel": 26379, "amqp": 5672, "pyamqp": 5672, "amqps": 5671}
_DEFAULT_DATABASES = ("0", "%2f")


def app_id(app: Any) -> str:
    """Return a digest of an app's name and default queue."""
    return digest(str(app.main), str(app.conf.task_default_queue))


def service_of(app: Any) -> Service:
    """Return an app's service, without connecting to its broker."""
    urls = ";".join(map(str, maybe_list(app.conf.broker_read_url) or ()))
    options = app.conf.broker_transport_options or {}
    namespace = "".join(str(options.get(name) or "") for name in ("master_name", "global_keyprefix"))
    return Service(str(app.main), default_queue_of(app), app_id(app), _broker_digest(urls, namespace))


@lru_cache(maxsize=16)
def _broker_digest(urls: str, namespace: str) -> str:
    """Credentials, options and the order of failover URLs do not count, because a deploy may change them."""
    return digest(*sorted(set(map(address_of, urls.split(";")))), namespace)


def address_of(url: str) -> str:
    """Return a server's address and database, without credentials, options or defaults."""
    scheme, rest = split_scheme(url)
    location = urlsplit("//" + rest.rpartition("@")[2])
    host = location.netloc.lower().removesuffix(f":{_DEFAULT_PORTS.get(scheme)}")
    database = location.path.strip("/")
    return host if database.lower() in {"", *_DEFAULT_DATABASES} else f"{host}/{database}"
