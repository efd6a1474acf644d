"""Carry the schema that django-tenants keeps on a thread's connection to coroutines, other threads and later calls."""

# ruff: noqa: ANN401 - Django has no type annotations

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_T = TypeVar("_T")

SCHEMA_HEADER = "_schema_name"

_SETTERS = frozenset({"set_tenant", "set_schema", "set_schema_to_public"})
_chosen: ContextVar[Mapping[str, Any]] = ContextVar("outbox_schemas", default=MappingProxyType({}))
"""For each alias, an unopened connection with the schema that this branch of a coroutine has chosen."""


def django_connections() -> Any:
    """Return Django's connections, or None in a process without them. Before Django 4.1, they cannot be inspected."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    is_usable = getattr(settings, "configured", False) and sys.modules["django"].VERSION >= (4, 1)
    return getattr(sys.modules.get("django.db"), "connections", None) if is_usable else None


def schema_headers() -> dict[str, str]:
    """Return the header that tenant-schemas-celery would add, for a call that a worker makes later."""
    connections = django_connections() if "tenant_schemas_celery" in sys.modules else None
    schema = connections and getattr(connections["default"], "schema_name", None)
    return {SCHEMA_HEADER: schema} if schema else {}


def have_other_schemas(headers: Mapping[str, Any], other_headers: Mapping[str, Any]) -> bool:
    """Return whether two calls or events both name a schema, and not the same one."""
    return len({headers.get(SCHEMA_HEADER), other_headers.get(SCHEMA_HEADER)} - {None}) > 1


@contextmanager
def proxy_of(connection: Any) -> Iterator[Any]:
    """Yield a coroutine's view of a connection. After the block, it stands for a new one in the same schema."""
    proxy = _proxy_class()(partial(django_connections().create_connection, connection.alias))
    unset = vars(proxy)["_wrapped"]
    vars(proxy)["_wrapped"] = connection
    if (tenant := _tenant_of(connection)) is not None:
        _choose(connection.alias, "set_tenant", tenant)
    try:
        yield proxy
    finally:
        vars(proxy)["_wrapped"] = unset


@cache
def _proxy_class() -> Any:
    lazy: Any = import_module("django.utils.functional").SimpleLazyObject

    def attribute(self: Any, name: str) -> Any:
        """Concurrent branches share the connection, but each chooses its own schema."""
        value = lazy.__getattr__(self, name)
        if name in _SETTERS:
            return partial(_choose, self.alias, name)
        if name in {"tenant", "schema_name"} and self.alias in _chosen.get():
            return getattr(_chosen.get()[self.alias], name)
        return value

    return type("ConnectionProxy", (lazy,), {"__getattr__": attribute})


def _choose(alias: str, setter: str, *args: Any, **options: Any) -> None:
    connection = django_connections().create_connection(alias)
    getattr(connection, setter)(*args, **options)
    _chosen.set({**_chosen.get(), alias: connection})


def _tenant_of(connection: Any) -> Any:
    return connection.tenant if hasattr(connection, "set_schema_to_public") else None


def in_callers_schema(function: Callable[[], _T]) -> Callable[[], _T]:
    """Return a function that another thread can call in the schemas of the calling coroutine."""
    if "django_tenants" not in sys.modules or (connections := django_connections()) is None:
        return function
    own = {**{one.alias: one for one in connections.all(initialized_only=True)}, **_chosen.get()}

    def leave(alias: str, before: Any) -> None:
        own[alias].set_tenant(connections[alias].tenant)  # The function may have chosen another for its caller.
        connections[alias].set_tenant(before)

    def call() -> _T:
        with ExitStack() as stack:
            for alias, connection in own.items():
                if (tenant := _tenant_of(connection)) is not None:
                    stack.callback(leave, alias, connections[alias].tenant)
                    connections[alias].set_tenant(tenant)
            return function()

    return call
